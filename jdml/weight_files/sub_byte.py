"""Packs and unpacks the floats of 4 and 6 bits, which NumPy holds in one byte each.

In a file they follow each other without gaps, from the lowest bit of a byte to the highest, as in
PyTorch's ``float4_e2m1fn_x2``.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import jax.numpy as jnp
import numpy as np

_BITS = {
    np.dtype(jnp.float4_e2m1fn): 4,
    np.dtype("float6_e2m3fn"): 6,
    np.dtype("float6_e3m2fn"): 6,
}
GROUP = 4
"""So many elements of any dtype fill whole bytes."""


def is_sub_byte(dtype: Any) -> bool:
    """Checks whether an element takes less than a byte in a file."""
    return np.dtype(dtype) in _BITS


def count_bytes(num_elements: int, dtype: Any) -> int:
    """Returns the size in a file of so many elements of any dtype, rounded up."""
    bits = _BITS.get(np.dtype(dtype), 8 * np.dtype(dtype).itemsize)
    return -(-num_elements * bits // 8)


def unpack(data: bytes, dtype: np.dtype) -> np.ndarray:
    """Returns all whole elements in ``data`` as a vector."""
    width = _BITS[dtype]
    bits = np.unpackbits(np.frombuffer(data, np.uint8), bitorder="little")
    rows = bits[: len(bits) - len(bits) % width].reshape(-1, width)
    return np.packbits(rows, axis=1, bitorder="little")[:, 0].view(dtype)


def to_file_bytes(blocks: Iterable[np.ndarray], dtype: Any) -> Iterator[np.ndarray]:
    """Converts consecutive blocks of a tensor to any ``dtype``, and yields the bytes of a file."""
    pending = np.zeros(0, np.uint8)  # bits that do not yet fill a byte
    for block in blocks:
        data = np.ascontiguousarray(block, dtype).reshape(-1).view(np.uint8)
        if is_sub_byte(dtype):
            width = _BITS[np.dtype(dtype)]
            new_bits = np.unpackbits(data[:, None], axis=1, count=width, bitorder="little")
            bits = np.append(pending, new_bits)
            whole, pending = np.split(bits, [len(bits) - len(bits) % 8])
            data = np.packbits(whole, bitorder="little")
        yield data
    if len(pending):
        yield np.packbits(pending, bitorder="little")
