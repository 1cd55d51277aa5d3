"""Describes the scales of FP8 weights: a weight is its FP8 value times the scale of its block.

A block is the whole tensor, a row, or a tile such as 128 × 128, of which the last may be smaller.
The scale that DeepSeek and ``transformers`` call ``weight_scale_inv`` is a factor too.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

from jdml.weight_files.blocks import Index

Shape = tuple[int, ...]
ReadSlice = Callable[[str, Shape, Index], np.ndarray]
"""Returns ``tensor.reshape(shape)[index]`` for the tensor of a name."""

DEFAULT_TILE = (128, 128)
"""What ``transformers`` assumes without a ``weight_block_size``."""

_USUAL_SIZES = (32, 64, 128, 256, 512)
"""The sizes of blocks that formats also use if they do not divide a weight."""


class Scale(NamedTuple):
    """The scales of one weight.

    Attributes:
      name: The name of their tensor.
      weight_shape: The shape of the weight.
      block: The size of a block in each dim of the weight.
    """

    name: str
    weight_shape: Shape
    block: Shape

    def read_factors(self, read_slice: ReadSlice, shape: Shape, index: Index) -> np.ndarray:
        """Returns float32 factors that broadcast to ``weight.reshape(shape)[index]``.

        ``shape`` splits dims of the weight, or flattens it. Only the required scales are read.
        """
        blocks = [
            position // size
            for position, size in zip(self._locate(shape, index), self.block, strict=True)
        ]
        box = tuple(slice(int(x.min()), int(x.max()) + 1) for x in blocks)
        scales = read_slice(self.name, count_blocks(self.weight_shape, self.block), box)
        if scales.dtype == np.uint8:  # E8M0, from before the format had that dtype
            scales = scales.view(jnp.float8_e8m0fnu)
        in_box = tuple(x - part.start for x, part in zip(blocks, box, strict=True))
        return scales.astype(np.float32)[in_box]

    def _locate(self, shape: Shape, index: Index) -> list[np.ndarray]:
        """For each dim of the weight, the positions in it of the elements of a slice."""
        ranges = np.ix_(*(np.arange(part.start, part.stop) for part in index))
        offsets = [x * math.prod(shape[dim + 1 :]) for dim, x in enumerate(ranges)]
        positions = []
        for dim, size in enumerate(self.weight_shape):
            stride = math.prod(self.weight_shape[dim + 1 :])
            terms = (offset // stride % size for offset in offsets)
            # Without the terms that are zero, the result has size 1 in most dims.
            positions.append(sum((x for x in terms if x.any()), np.zeros((), int)))
        return positions


def count_blocks(shape: Shape, block: Shape) -> Shape:
    """Returns the number of blocks in each dim."""
    return tuple(-(-size // step) for size, step in zip(shape, block, strict=True))


def infer_block(weight: Shape, scales: Shape, tiles: Sequence[Shape]) -> Shape | None:
    """Returns the block for which ``scales`` is the shape of the scales, or None if there is none.

    Args:
      weight, scales: The shapes of the two tensors.
      tiles: The blocks of the last two dims that the configuration names. The shapes do not
        determine a block that does not divide the weight.
    """
    if math.prod(scales) == 1:
        return weight
    if len(scales) < len(weight):  # one scale for each row, or for each expert
        is_per_row = scales == weight[: len(scales)]
        return (1,) * len(scales) + weight[len(scales) :] if is_per_row else None
    if len(scales) > len(weight) or 0 in scales:
        return None
    candidates = [(1,) * (len(weight) - 2) + tile for tile in tiles if len(weight) >= 2]
    if all(size % count == 0 for size, count in zip(weight, scales, strict=True)):
        candidates.append(tuple(size // count for size, count in zip(weight, scales, strict=True)))
    return next((block for block in candidates if count_blocks(weight, block) == scales), None)


def find_other_block(weight: Shape, block: Shape) -> Shape | None:
    """Returns a plausible block that has as many scales as ``block``, but other boundaries."""
    other = list(block)
    for dim, (size, count) in enumerate(zip(weight, count_blocks(weight, block), strict=True)):
        fitting = [step for step in _USUAL_SIZES if -(-size // step) == count]
        if size % count == 0:
            fitting.append(size // count)
        if count > 1:  # A single block has no boundaries.
            other[dim] = next((step for step in fitting if step != block[dim]), block[dim])
    return None if tuple(other) == block else tuple(other)
