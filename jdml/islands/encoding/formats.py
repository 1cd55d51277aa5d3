"""NumPy codecs that compress the weight updates that islands exchange.

They give the same values as ``jdml.communicate.codecs``, but run on the host: on a device they
would wait for the training step, and XLA's results depend on the hardware. Decoding uses only
element-wise IEEE 754 operations, so that every machine gets the same bits.
"""

import dataclasses
import math
from collections.abc import Hashable
from typing import Protocol

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]
Bytes = npt.NDArray[np.uint8]

_ROUNDER = np.float32(1.5 * 2**23)
"""Adding this to a small float leaves the nearest integer in the low bits of the sum."""


class RowFormat(Hashable, Protocol):
    """Encodes each row of an f32 matrix to a row of bytes. Non-finite values stay non-finite."""

    def row_bytes(self, length: int) -> int: ...
    def encode(self, rows: Floats) -> Bytes: ...
    def decode(self, data: Bytes, length: int) -> Floats: ...


@dataclasses.dataclass(frozen=True)
class Floating:
    """A format that rounds to a floating-point dtype."""

    dtype: npt.DTypeLike

    def row_bytes(self, length: int) -> int:
        return np.dtype(self.dtype).itemsize * length

    def encode(self, rows: Floats) -> Bytes:
        return rows.astype(self.dtype).view(np.uint8)

    def decode(self, data: Bytes, length: int) -> Floats:
        return data.view(self.dtype).astype(np.float32, copy=False)


@dataclasses.dataclass(frozen=True)
class Integers:
    """Symmetric quantization to 8, 4 or 2 bits, followed by the row's largest magnitude as f32.

    Values are rounded to integers in ``[-top, top]``, with ``top = 2**(bits - 1) - 1``, and stored
    with ``top`` added. A row is split into ``8 / bits`` equal runs, and byte j packs element j of
    every run, with the first run in the lowest bits.
    """

    bits: int

    def row_bytes(self, length: int) -> int:
        return length * self.bits // 8 + 4

    def encode(self, rows: Floats) -> Bytes:
        top, length = 2 ** (self.bits - 1) - 1, rows.shape[1]
        # Viewed as integers, magnitudes keep their order (NaN is largest) and compare faster.
        magnitudes = rows.view(np.int32) & 0x7FFFFFFF
        largest_bits = np.maximum.reduceat(magnitudes.ravel(), np.arange(0, rows.size, length))
        largest = largest_bits.view(np.float32)[:, None]
        factor = np.where(largest < 1e-30, 0, top / np.maximum(largest, 1e-30))
        scaled = np.multiply(rows, factor, out=magnitudes.view(np.float32))
        scaled += _ROUNDER
        codes = scaled.view(np.uint32).astype(np.uint8)
        codes += np.uint8(top)
        width = length * self.bits // 8
        packed = np.ascontiguousarray(codes[:, :width])
        for i in range(1, 8 // self.bits):
            packed |= codes[:, i * width : (i + 1) * width].copy() * np.uint8(1 << (i * self.bits))
        return np.concatenate([packed, largest.astype("<f4").view(np.uint8)], axis=1)

    def decode(self, data: Bytes, length: int) -> Floats:
        top, mask = 2 ** (self.bits - 1) - 1, 2**self.bits - 1
        codes = data[:, :-4]
        if self.bits < 8:
            packed = np.ascontiguousarray(codes)
            shifted = [packed >> shift for shift in range(self.bits, 8, self.bits)]
            codes = np.concatenate([packed, *shifted], axis=1)
            codes &= mask
        rows = codes.astype(np.float32)
        rows -= np.float32(top)
        rows *= np.float32(1 / top)
        rows *= data[:, -4:].copy().view("<f4")
        return rows


@dataclasses.dataclass(frozen=True)
class Largest:
    """Top-k sparsification of each row with 2-bit values, as ``SparseTiles`` defines it.

    The selected elements fill k *slots*, in the order of their indices. An encoded row holds:

    1. One byte per slot: the index's low 6 bits, the sign (bit 6), and the level (bit 7).
    2. The indices' high bits in unary: slot i sets bit ``(index >> 6) + i`` of a bit string.
    3. Two f32 *levels*: the mean magnitudes of the smaller and of the larger selected elements.
    """

    density: float

    def _sizes(self, length: int) -> tuple[int, int]:
        """Returns k, and the number of bytes of the unary bit string."""
        k = math.ceil(round(self.density * length, 6)) or 1
        return k, math.ceil((k + ((length - 1) >> 6)) / 8)

    def row_bytes(self, length: int) -> int:
        return sum(self._sizes(length)) + 8

    def encode(self, rows: Floats) -> Bytes:
        num_rows, length = rows.shape
        k, unary_bytes = self._sizes(length)
        index = np.argpartition(np.abs(rows), length - k, axis=1)[:, length - k :]
        # Zeros are not sent; their slots come last.
        index = np.sort(np.where(np.take_along_axis(rows, index, 1) == 0, length, index), axis=1)
        used = index < length
        values = np.take_along_axis(rows, np.minimum(index, length - 1), 1)
        magnitude = np.where(used, np.abs(values), 0)
        large = magnitude > _mean(magnitude, used)
        levels = np.concatenate([_mean(magnitude, used & ~large), _mean(magnitude, large)], axis=1)
        low = ((index & 63) | ((values < 0) << 6) | (large << 7)).astype(np.uint8)
        unary = np.zeros((num_rows, 8 * unary_bytes), np.uint8)
        unary[np.nonzero(used)[0], ((index >> 6) + np.arange(k))[used]] = 1
        pieces = [low, np.packbits(unary, axis=1), levels.astype("<f4").view(np.uint8)]
        return np.concatenate(pieces, axis=1)

    def decode(self, data: Bytes, length: int) -> Floats:
        k, _ = self._sizes(length)
        row, bit = np.nonzero(np.unpackbits(data[:, k:-8], axis=1))
        # The i-th set bit within a row belongs to slot i.
        slot = np.arange(row.size) - np.searchsorted(row, np.arange(len(data)))[row]
        low = data[row, slot]
        magnitude = data[:, -8:].copy().view("<f4")[row, low >> 7]
        rows = np.zeros((len(data), length), np.float32)
        rows[row, ((bit - slot) << 6) | (low & 63)] = np.where(low & 64, -magnitude, magnitude)
        return rows


def _mean(rows: Floats, mask: npt.NDArray[np.bool_]) -> Floats:
    count = np.maximum(mask.sum(axis=1, keepdims=True), 1).astype(np.float32)
    return np.asarray(np.where(mask, rows, 0).sum(axis=1, keepdims=True) / count, np.float32)
