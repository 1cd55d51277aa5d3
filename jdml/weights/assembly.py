"""Describes an array of a model that is not simply one tensor of a source.

Such an array stacks the tensors of several layers, joins several tensors, or is part of a fused
tensor. ``load`` and ``export(like=)`` use the same description. A *layer* is the array at one index
of its stacked dims, which may also count experts. Without such dims, it is the whole array::

    tensors  --cut or join-->  stored layer  --transpose, reshape-->  layer  --stack-->  array
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jdml.weight_files.tensor_layout import Stored

LayerIndex = tuple[int, ...]
"""An index into the stacked dims of an array."""


class Fusion(NamedTuple):
    """The places of the parts in a fused tensor.

    Attributes:
      dim: The dim along which the parts are concatenated, in the source's layout.
      sizes: The size of each part in that dim.
      num_groups: How often the parts alternate, as in ``q k v q k v`` for two heads.
    """

    dim: int
    sizes: tuple[int, ...]
    num_groups: int

    def get_positions(self, part: int) -> np.ndarray:
        """Returns the ascending positions of a part in the fused dim."""
        groups = np.arange(sum(self.sizes)).reshape(self.num_groups, -1)
        start = sum(self.sizes[:part]) // self.num_groups
        stop = start + self.sizes[part] // self.num_groups
        return groups[:, start:stop].ravel()

    def select(self, positions: np.ndarray) -> tuple[slice | np.ndarray, ...]:
        """Returns the index of ascending positions in ``dim``; if possible, it gives a view."""
        before = (slice(None),) * self.dim
        if len(positions) and positions[-1] - positions[0] + 1 == len(positions):
            return *before, slice(positions[0], positions[-1] + 1)
        return *before, positions


class Piece(NamedTuple):
    """A tensor of the source, with its name before and after ``rename``."""

    old: str
    name: str


class Assembly(NamedTuple):
    """How tensors make up an array.

    Attributes:
      layers: The tensors of each layer, in row-major order. A layer with several joins them.
      stacked_dims: The array's dim for each entry of a ``LayerIndex``.
      stored: The layout of one layer. Its name is the one that ``transpose`` has seen.
      fusion: The places of the parts, if tensors are cut or joined.
      part: Which part of its tensor a layer is, if tensors are cut.
    """

    layers: Mapping[LayerIndex, tuple[Piece, ...]]
    stacked_dims: tuple[int, ...]
    stored: Stored
    fusion: Fusion | None = None
    part: int | None = None

    @property
    def tensor_names(self) -> list[str]:
        """The source's names of all its tensors."""
        return [piece.old for pieces in self.layers.values() for piece in pieces]


def without_dims[T](entries: Sequence[T], dims: Sequence[int]) -> tuple[T, ...]:
    """Returns a shape or an index without its entries for these dims."""
    return tuple(entry for dim, entry in enumerate(entries) if dim not in dims)
