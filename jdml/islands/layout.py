"""The trained weights as one f32 vector, and its division into the parts of a change.

The vector depends only on the shapes of the whole leaves, so islands may have different meshes. The
two sizes below are part of the store's format.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from jdml.communicate.codecs.sparse_tiles import tile_shape
from jdml.islands.formats import Floats
from jdml.islands.rules import Rule

Shape = tuple[int, ...]

PIECE = 1 << 17
"""Elements that are computed at a time, so that temporary arrays stay in the processor's cache."""

PART_BYTES = 1 << 21
"""Approximate size of one object of a change."""


class Piece(NamedTuple):
    """Rows of ``length`` elements: where they are in the vector, and in the bytes of their part."""

    elements: slice
    length: int
    data: slice


class Layout:
    """Places leaves of these shapes in a vector: one after the other, each in blocks or tiles.

    Attributes:
      size: Elements of the vector, including zeros that fill blocks and tiles.
      parts: The pieces of each part.
    """

    def __init__(self, shapes: Sequence[Shape], rule: Rule) -> None:
        self._shapes, self._format, self._block = shapes, rule.format, rule.block
        self._places: list[slice] = []
        self.size = 0
        self.parts: list[list[Piece]] = [[]]
        for shape in shapes:
            outer, tile = self._tiling(shape)
            length = math.prod(tile)
            size = math.prod(_grid(outer, tile)) * length
            self._places.append(slice(self.size, self.size + size))
            at_a_time = PIECE // length * length
            for start in range(0, size, at_a_time):
                self._add_piece(min(at_a_time, size - start), length)

    def _add_piece(self, size: int, length: int) -> None:
        if self.part_bytes(-1) >= PART_BYTES:
            self.parts.append([])
        start = self.part_bytes(-1)
        data = slice(start, start + size // length * self._format.row_bytes(length))
        self.parts[-1].append(Piece(slice(self.size, self.size + size), length, data))
        self.size += size

    def _tiling(self, shape: Shape) -> tuple[Shape, Shape]:
        if self._block:
            return (math.prod(shape),), (self._block,)
        return shape or (1,), tile_shape(shape or (1,))

    def part_bytes(self, part: int) -> int:
        """The size of a part."""
        return int(self.parts[part][-1].data.stop) if self.parts[part] else 0

    def write(self, vector: Floats, leaf: int, array: npt.NDArray[Any]) -> None:
        """Copies the leaf with this number into the vector."""
        outer, tile = self._tiling(self._shapes[leaf])
        grid, array = _grid(outer, tile), array.reshape(outer)
        if any(padding := [-n % t for n, t in zip(outer, tile, strict=True)]):
            array = np.pad(array, [(0, n) for n in padding])
        split = array.reshape([n for pair in zip(grid, tile, strict=True) for n in pair])
        order = [*range(0, split.ndim, 2), *range(1, split.ndim, 2)]
        vector[self._places[leaf]].reshape(grid + tile)[...] = split.transpose(order)

    def read(self, vector: Floats, leaf: int) -> Floats:
        """The leaf with this number; it may share its memory with the vector."""
        outer, tile = self._tiling(self._shapes[leaf])
        grid, ndim = _grid(outer, tile), len(outer)
        tiles = vector[self._places[leaf]].reshape(grid + tile)
        split = tiles.transpose([d + shift for d in range(ndim) for shift in (0, ndim)])
        padded = split.reshape([g * t for g, t in zip(grid, tile, strict=True)])
        return padded[tuple(slice(n) for n in outer)].reshape(self._shapes[leaf])

    def encode(self, piece: Piece, values: Floats) -> bytes:
        """The bytes of a piece, for its elements."""
        return self._format.encode(values.reshape(-1, piece.length)).tobytes()

    def decode(self, piece: Piece, data: bytes | memoryview) -> Floats:
        """The elements of a piece, from its bytes."""
        rows = np.frombuffer(data, np.uint8).reshape(-1, self._format.row_bytes(piece.length))
        return self._format.decode(rows, piece.length).reshape(-1)

    def decoded(self, part: int, data: bytes) -> Iterator[tuple[slice, Floats]]:
        """``(place in the vector, elements)`` of each piece of a part."""
        for piece in self.parts[part]:
            yield piece.elements, self.decode(piece, memoryview(data)[piece.data])


def _grid(shape: Shape, tile: Shape) -> Shape:
    return tuple(math.ceil(n / t) for n, t in zip(shape, tile, strict=True))
