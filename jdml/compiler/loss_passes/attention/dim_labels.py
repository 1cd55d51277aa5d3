"""Tracks the dims of attention's arrays through transposes and reshapes.

Models order and merge their batch, head and sequence dims in many ways. To identify them, the
fusion pass gives each dim of ``q @ k.T`` a label. Dims of size 1 get no label. Any other array is
described by the labels in each of its dims::

    [batch, heads, queries, keys]   ->  ((0,), (1,), (2,), (3,))
    [batch * heads, keys, queries]  ->  ((0, 1), (3,), (2,))
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.dim_links import get_aligned_dims
from jdml.tracing.walk import get_shape

DimLabels = tuple[tuple[int, ...], ...]
"""The labels in each dim of an array, from major to minor."""

HEAD_DIM = -1
"""The label of the feature dim of queries and keys, which the scores lack."""

VALUE_DIM = -2
"""The label of the feature dim of the values and the output."""


def flatten_labels(dims: Sequence[Sequence[int]]) -> list[int]:
    """Returns the labels of all dims, from major to minor."""
    return [label for dim in dims for label in dim]


def move_labels(
    equation: JaxprEqn, dims: DimLabels, source: int = 0, target: int = -1
) -> DimLabels:
    """Returns the labels of the equation's array at ``target``, given those at ``source``.

    The positions count the operands first, and then the results.
    """
    aligned = get_aligned_dims(equation, source, target)
    shape = get_shape((*equation.invars, *equation.outvars)[target])
    return tuple(dims[aligned[dim]] if dim in aligned else () for dim in range(len(shape)))


def reshape_labels(dims: DimLabels, sizes: Sequence[int], shape: Sequence[int]) -> DimLabels | None:
    """Returns the labels after a reshape to ``shape``, or None if it splits a labeled dim.

    ``sizes`` gives the size of each label.
    """
    labels, new_dims = flatten_labels(dims), []
    for size in shape:
        dim: list[int] = []
        while labels and math.prod(sizes[label] for label in dim) < size:
            dim.append(labels.pop(0))
        if math.prod(sizes[label] for label in dim) != size:
            return None
        new_dims.append(tuple(dim))
    return tuple(new_dims)


class AttentionDims(NamedTuple):
    """The role of each label in the kernels' layout, [*batch, kv_heads, group, queries, keys].

    Attributes:
      sizes: The size of each label. The last two are those of ``VALUE_DIM`` and ``HEAD_DIM``.
      batch: The labels of each batch dim.
      kv_heads: The labels of the key/value heads.
      group: The labels of the query heads that share one key/value head.
      queries, keys: The labels of the query positions and the key positions.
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
        key_dims = (*self.batch, self.kv_heads, (), (self.keys,))
        query_dims = (*self.score_dims[:-1], (HEAD_DIM,))
        return query_dims, (*key_dims, (HEAD_DIM,)), (*key_dims, (VALUE_DIM,))

    @property
    def output_dims(self) -> DimLabels:
        """The dims of the output."""
        return (*self.score_dims[:-1], (VALUE_DIM,))

    def shape(self, dims: DimLabels) -> list[int]:
        """Returns the shape of an array whose dims have these labels."""
        return [math.prod(self.sizes[label] for label in dim) for dim in dims]

    def rearrange(self, x: jax.Array, dims: DimLabels, target_dims: DimLabels) -> jax.Array:
        """Transposes and reshapes ``x`` from ``dims`` to ``target_dims``.

        A target dim gets size 1 if ``x`` has none of its labels. If ``x`` has only some of them, it
        is broadcast along the others.
        """
        present = flatten_labels(dims)
        target_dims = tuple(dim if {*dim} & {*present} else () for dim in target_dims)
        labels = [label for label in flatten_labels(target_dims) if label not in present] + present
        x = x.reshape([self.sizes[label] for label in present])
        x = jnp.broadcast_to(x, [self.sizes[label] for label in labels])
        permutation = [labels.index(x) for x in flatten_labels(target_dims)]
        return x.transpose(permutation).reshape(self.shape(target_dims))
