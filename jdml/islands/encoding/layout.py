"""Lays out the trained weights as one flat f32 vector, and splits the vector for transfer.

Islands encode their changes from this vector, in three nested units:

- A *row* is encoded with shared scales. It is a block of consecutive elements, or a tile of a leaf
  if the updates are sparse.
- A *piece* is a cache-sized run of rows that is processed in one NumPy call.
- A *part* is a run of pieces that is uploaded to the store as one object.

The vector depends only on the unsharded shapes of the leaves, so islands may have different meshes.
``PIECE`` and ``PART_BYTES`` belong to the store's format.
"""

import functools
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from jdml.communicate.codecs.sparse_tiles import tile_grid, tile_shape
from jdml.islands.encoding.formats import Floats, RowFormat
from jdml.islands.encoding.rules import Rule
from jdml.islands.encoding.vectors import Vector
from jdml.islands.store.link import Link

Shape = tuple[int, ...]
Box = tuple[slice, ...]
"""A range in each dim of a leaf."""

PIECE = 1 << 17
"""Elements that are computed at a time, so that temporary arrays stay in the processor's cache."""

PART_BYTES = 1 << 21
"""The usual size of one object of a change."""

_LEAST_PART_BYTES = 1 << 17
_MOST_SMALL_PARTS = 128
_PART_SECONDS = 0.1


class Piece(NamedTuple):
    """Some ``elements`` of the vector, which are encoded together as rows of ``row_length``."""

    elements: slice
    row_length: int

    @property
    def size(self) -> int:
        return int(self.elements.stop - self.elements.start)

    def num_bytes(self, format: RowFormat) -> int:
        return self.size // self.row_length * format.row_bytes(self.row_length)

    def encode(self, format: RowFormat, values: Floats) -> bytes:
        return format.encode(values.reshape(-1, self.row_length)).tobytes()

    def decode(self, format: RowFormat, data: bytes | memoryview) -> Floats:
        rows = np.frombuffer(data, np.uint8).reshape(-1, format.row_bytes(self.row_length))
        return format.decode(rows, self.row_length).reshape(-1)


class FlatVectorMap:
    """Places leaves of these shapes in a vector: one after the other, each in blocks or tiles.

    A part ends with the row that brings it to ``part_bytes`` encoded bytes. Without
    ``even_parts``, it extends to the end of the row's piece.

    Attributes:
      shapes: The leaves' shapes.
      rule: The job's encoding: the row formats, and the block length unless rows are tiles.
      size: Elements of the vector, including the zeros that pad blocks and tiles.
      parts: The pieces of each part.
    """

    def __init__(
        self,
        shapes: Sequence[Shape],
        rule: Rule,
        *,
        part_bytes: int = PART_BYTES,
        even_parts: bool = True,
    ) -> None:
        self.shapes, self.rule, self._block = shapes, rule, rule.block
        self._places: list[slice] = []  # each leaf's range of the vector, including padding
        self.size = 0
        filled = 0  # the encoded bytes in the last part
        self.parts: list[list[Piece]] = [[]]
        for shape in shapes:
            tile = self._tile(shape)
            row_length = self._block or math.prod(tile)
            size = math.prod(tile_grid(shape, tile)) * math.prod(tile)
            size += -size % row_length  # pad to whole rows
            self._places.append(slice(self.size, self.size + size))
            # Split the leaf into pieces, and start a new part whenever the last one is full.
            while self.size < (end := self._places[-1].stop):
                if filled >= part_bytes:
                    self.parts.append([])
                    filled = 0
                rows = PIECE // row_length
                if even_parts:
                    rows = min(
                        rows, math.ceil((part_bytes - filled) / rule.format.row_bytes(row_length))
                    )
                piece = Piece(slice(self.size, min(self.size + rows * row_length, end)), row_length)
                self.parts[-1].append(piece)
                self.size += piece.size
                filled += piece.num_bytes(rule.format)

    def _tile(self, shape: Shape) -> Shape:
        """Returns a leaf's tile shape. Blocks are row-major, which equals tiles of one element."""
        return (1,) * len(shape) if self._block or not shape else tile_shape(shape)

    def part_bytes(self, part: int, format: RowFormat | None = None) -> int:
        """Returns a part's encoded size in ``format``; by default in the format of changes."""
        return sum(piece.num_bytes(format or self.rule.format) for piece in self.parts[part])

    def num_bytes(self, format: RowFormat) -> int:
        """The size of all parts in a format."""
        return sum(self.part_bytes(part, format) for part in range(len(self.parts)))

    def span(self, parts: int | Sequence[int]) -> slice:
        """The elements of a part, or of consecutive parts."""
        ends = (parts, parts) if isinstance(parts, int) else (parts[0], parts[-1])
        first, last = (self.parts[part] for part in ends)
        return slice(first[0].elements.start, last[-1].elements.stop) if first else slice(0, 0)

    def boxes(self, leaf: int, limit: int) -> list[Box]:
        """Splits a leaf into boxes of at most ``limit`` elements, or of one tile.

        The boxes have few different shapes, and each is one range of the vector.
        """
        shape = self.shapes[leaf]
        if math.prod(shape) <= limit:
            return [_whole(shape)]
        tile, sides = self._tile(shape), list(shape)
        # Shrink the leading dims to one tile each until the box fits. Then widen the last of them
        # again, so that it is split evenly into as few boxes as the limit allows.
        for d, tiles in enumerate(tile_grid(shape, tile)):
            sides[d] = tile[d]
            if fitting := limit // math.prod(sides):
                sides[d] *= math.ceil(tiles / math.ceil(tiles / fitting))
                break
        ranges = [
            [slice(start, min(start + side, n)) for start in range(0, n, side)]
            for n, side in zip(shape, sides, strict=True)
        ]
        return list(itertools.product(*ranges))

    def place(self, leaf: int, box: Box) -> slice:
        """The range of the vector that one of a leaf's ``boxes`` takes."""
        return self._locate(leaf, box)[0]

    def _locate(self, leaf: int, box: Box | None) -> tuple[slice, Shape, Shape, Shape]:
        """A box's range of the vector, its shape, its tiles in each dim, and their shape."""
        whole = self.shapes[leaf]
        box = box or _whole(whole)
        tile = self._tile(whole)
        first = 0  # the row-major index of the box's first tile
        for side, t, tiles in zip(box, tile, tile_grid(whole, tile), strict=True):
            first = first * tiles + side.start // t
        shape = shape_of(box)
        start, grid = self._places[leaf].start + first * math.prod(tile), tile_grid(shape, tile)
        return slice(start, start + math.prod(grid + tile)), shape, grid, tile

    def write(
        self, vector: Vector, leaf: int, array: npt.NDArray[Any], box: Box | None = None
    ) -> None:
        """Copies the leaf with this number, or one of its ``boxes``, into the vector."""
        place, shape, grid, tile = self._locate(leaf, box)
        array = array.reshape(shape)
        if not self._block:
            if any(padding := [-n % t for n, t in zip(shape, tile, strict=True)]):
                array = np.pad(array, [(0, n) for n in padding])
            # Make each tile contiguous: [grid0, tile0, grid1, tile1, ...] -> [*grid, *tile].
            split = array.reshape([n for pair in zip(grid, tile, strict=True) for n in pair])
            array = split.transpose([*range(0, split.ndim, 2), *range(1, split.ndim, 2)])
        vector[place] = array.reshape(-1)
        # After a leaf's last box, the zeros that fill its last block are written too.
        padded = self._places[leaf]
        leaf_end = padded.start + math.prod(self.shapes[leaf])
        if self._block and place.stop == leaf_end and leaf_end < padded.stop:
            vector[place.stop : padded.stop] = np.zeros(padded.stop - place.stop, np.float32)

    def read(self, vector: Vector, leaf: int, box: Box | None = None) -> Floats:
        """The leaf with this number, or one of its ``boxes``; it may share the vector's memory."""
        place, shape, grid, tile = self._locate(leaf, box)
        if self._block or not shape:
            return vector[place].reshape(shape)
        tiles, ndim = vector[place].reshape(grid + tile), len(shape)
        split = tiles.transpose([d + shift for d in range(ndim) for shift in (0, ndim)])
        return split.reshape([g * t for g, t in zip(grid, tile, strict=True)])[_whole(shape)]

    def decode(self, part: int, format: RowFormat, data: bytes) -> Iterator[Floats]:
        """The elements of each piece of a part, from the part's bytes."""
        rest = memoryview(data)
        for piece in self.parts[part]:
            length = piece.num_bytes(format)
            yield piece.decode(format, rest[:length])
            rest = rest[length:]

    def drop_zero_rows(self, part: int, format: RowFormat, data: bytes) -> bytes:
        """Removes all-zero rows, such as the updates of unused embeddings, from an encoded part.

        Each piece becomes a bitmap of its nonzero rows, followed by these rows. If the result is
        not shorter, ``data`` is returned.
        """
        rest, kept = np.frombuffer(data, np.uint8), []
        for piece in self.parts[part]:
            encoded, rest = np.split(rest, [piece.num_bytes(format)])
            rows = encoded.view((zero := _zero_row(format, piece.row_length)).dtype)
            is_used = rows != zero
            kept += [np.packbits(is_used).tobytes(), rows[is_used].tobytes()]
        return min(data, b"".join(kept), key=len)

    def restore_zero_rows(self, part: int, format: RowFormat, stored: bytes) -> bytes:
        """The inverse of :meth:`drop_zero_rows`; it raises ``ValueError`` for other bytes."""
        if len(stored) == self.part_bytes(part, format):
            return stored
        rest, pieces = np.frombuffer(stored, np.uint8), []
        for piece in self.parts[part]:
            rows = np.repeat(_zero_row(format, piece.row_length), piece.size // piece.row_length)
            bits, rest = np.split(rest, [math.ceil(len(rows) / 8)])
            is_used = np.unpackbits(bits, count=len(rows)).astype(bool)
            used, rest = np.split(rest, [int(is_used.sum()) * rows.itemsize])
            rows[is_used] = used.view(rows.dtype)
            pieces.append(rows.tobytes())
        return b"".join(pieces)


@functools.cache
def _zero_row(format: RowFormat, length: int) -> npt.NDArray[np.void]:
    """An encoded row of zeros, as an array of one element."""
    row = format.encode(np.zeros((1, length), np.float32)).ravel()
    return row.view(f"V{row.size}")


def usual_part_bytes(layout: FlatVectorMap, link: Link | None = None) -> int:
    """Chooses ``part_bytes`` for a new job.

    Small parts give finer control, because rounds and merging islands each handle whole parts. But
    a request costs milliseconds of CPU time, so there are 8 parts until each has 1 MB. A slow link
    gets smaller parts, as long as their transfer takes much longer than that overhead.
    """
    size = layout.num_bytes(layout.rule.format)
    # As the model grows: 8 parts, then parts of 1 MB, then 32 parts, then parts of PART_BYTES.
    target = min(max(size // 32, min(size // 8, 1 << 20), _LEAST_PART_BYTES), PART_BYTES)
    if link is not None:
        target = min(target, max(int(link.up * _PART_SECONDS), size // _MOST_SMALL_PARTS, 1 << 10))
    return math.ceil(size / math.ceil(size / target)) if size else target


def shape_of(box: Box) -> Shape:
    """The lengths of a box's sides."""
    return tuple(side.stop - side.start for side in box)


def _whole(shape: Shape) -> Box:
    return tuple(slice(0, n) for n in shape)
