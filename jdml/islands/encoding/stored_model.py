"""Serializes a snapshot of the global model into objects for the islands' store.

The model's flat vectors (weights, and any outer momentum) are concatenated and split into objects
with equal numbers of elements. Each object uses the shortest lossless encoding: empty if all
elements are zero, else bfloat16, float16 or f32. The reader infers the encoding from its length.
"""

import math
from collections.abc import Sequence

import numpy as np

from jdml.islands.encoding.formats import Floats

OBJECT_SIZE = 1 << 20
"""The most elements in one object."""

ObjectRanges = Sequence[tuple[int, slice]]
"""The contents of one object, as ``(index of a vector, slice of that vector)`` pairs."""

_FLOAT16 = b"h"  # a suffix that distinguishes float16 data from bfloat16


def ranges_of_objects(num_vectors: int, size: int, length: int) -> list[ObjectRanges]:
    """Splits ``num_vectors`` vectors of ``size`` elements into objects of ``length`` elements."""
    objects: list[ObjectRanges] = []
    for part in range(math.ceil(num_vectors * size / length)):
        starts = [part * length - row * size for row in range(num_vectors)]
        ranges = [slice(max(start, 0), min(start + length, size)) for start in starts]
        objects.append([(row, x) for row, x in enumerate(ranges) if x.start < x.stop])
    return objects


def pack(values: Floats) -> bytes:
    """Encodes an object. The initial momentum is 0, and pretrained weights often fit 16 bits."""
    bits = values.view(np.uint32)
    used = int(np.bitwise_or.reduce(bits, keepdims=True)[0])
    if not used:
        return b""
    if not used & 0xFFFF:  # bfloat16 is the upper half of an f32
        return (bits >> 16).astype("<u2").tobytes()
    if not used & 0x1FFF:  # float16 has 13 bits of mantissa fewer
        with np.errstate(over="ignore"):
            halves = values.astype("<f2")
        if np.array_equal(halves.astype(np.float32).view(np.uint32), bits):
            return halves.tobytes() + _FLOAT16
    return bits.astype("<u4").tobytes()


def unpack(data: bytes, size: int) -> Floats | None:
    """Inverts :func:`pack` for ``size`` elements; returns None if the length does not match."""
    if len(data) == 4 * size:
        return np.frombuffer(data, "<f4")
    if len(data) == 2 * size:
        return (np.frombuffer(data, "<u2").astype(np.uint32) << 16).view(np.float32)
    if data[2 * size :] == _FLOAT16:
        return np.frombuffer(data, "<f2", size).astype(np.float32)
    return None if data else np.zeros(size, np.float32)
