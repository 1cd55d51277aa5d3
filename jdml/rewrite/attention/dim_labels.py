"""Names for the dims of attention's arrays.

Each dim of the first matmul's result gets a *label*, its position there, which it keeps through
transposes and reshapes. Dims of size 1 have none.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

DimLabels = tuple[tuple[int, ...], ...]
"""The labels in each dim of an array, from major to minor."""

HEAD_DIM = -1
"""The label of the dim that queries, keys, values and the output have, but not the scores."""


def flatten_labels(dims: Sequence[Sequence[int]]) -> list[int]:
    """The labels of all dims, from major to minor."""
    return [label for dim in dims for label in dim]


def reshape_labels(dims: DimLabels, sizes: Sequence[int], shape: Sequence[int]) -> DimLabels | None:
    """The labels after a reshape; None if it divides one."""
    labels, found = flatten_labels(dims), []
    for size in shape:
        dim: list[int] = []
        while labels and math.prod(sizes[label] for label in dim) < size:
            dim.append(labels.pop(0))
        if math.prod(sizes[label] for label in dim) != size:
            return None
        found.append(tuple(dim))
    return tuple(found)


class AttentionLayout(NamedTuple):
    """The labels in the order of ``whole.attend``: [*batch, kv_heads, group, queries, keys].

    ``sizes`` has the size of each label; the last is that of ``DEPTH``.
    """

    sizes: tuple[int, ...]
    batch: DimLabels
    kv_heads: tuple[int, ...]
    group: tuple[int, ...]
    queries: int
    keys: int

    @property
    def score_dims(self) -> DimLabels:
        """The dims of the scores."""
        return (*self.batch, self.kv_heads, self.group, (self.queries,), (self.keys,))

    @property
    def qkv_dims(self) -> tuple[DimLabels, DimLabels, DimLabels]:
        """The dims of the queries, the keys and the values."""
        of_keys = (*self.batch, self.kv_heads, (), (self.keys,), (HEAD_DIM,))
        return (*self.score_dims[:-1], (HEAD_DIM,)), of_keys, of_keys

    def shape(self, dims: DimLabels) -> list[int]:
        """The shape of an array with these dims."""
        return [math.prod(self.sizes[label] for label in dim) for dim in dims]

    def rearrange(self, x: jax.Array, dims: DimLabels, target_dims: DimLabels) -> jax.Array:
        """``x`` with the ``wanted`` dims, and size 1 in those of which it has no label."""
        own = flatten_labels(dims)
        target_dims = tuple(dim if {*dim} & {*own} else () for dim in target_dims)
        labels = [label for label in flatten_labels(target_dims) if label not in own] + own
        x = x.reshape([self.sizes[label] for label in own])
        x = jnp.broadcast_to(x, [self.sizes[label] for label in labels])
        return x.transpose([labels.index(x) for x in flatten_labels(target_dims)]).reshape(
            self.shape(target_dims)
        )
