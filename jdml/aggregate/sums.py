"""Sums over all parameters, for the statistics of a method."""

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.branch import is_one_cpu_device
from jdml.communicate.buckets import group_into_buckets
from jdml.communicate.wire import mark_varying, varying_axes

_VECTOR_ELEMENTS = 1 << 16
"""The terms of a joined vector of this length stay in the cache."""

_MAX_JOINED_ELEMENTS = 1 << 12
"""Copying a larger leaf into a shared vector would cost more than its own kernels."""

_ROW_LENGTHS = range(32, 1 << 16)
"""The last dims along which several terms are summed together.

Shorter rows leave too many partial sums. Longer ones would lose precision, because this kind of
reduction adds the elements in sequence.
"""

_Operands = tuple[jax.Array, ...]
"""The corresponding leaves of several trees."""


def sum_terms(
    terms: Callable[..., Sequence[jax.Array]], num_terms: int, *trees: PyTree
) -> jax.Array:
    """Returns f32 ``[num_terms]``: the sums of ``terms(*leaves)`` over all elements and leaves.

    ``terms`` must be elementwise, because it may get several leaves of each tree as one vector.
    """
    operands = list(zip(*map(jax.tree.leaves, trees), strict=True))
    if is_one_cpu_device():
        operands = _join_small(operands)
    sum_leaves = jax.jit(lambda leaves: _sum_each(terms(*leaves)))  # traced once for each shape
    return sum(map(sum_leaves, operands), start=jnp.zeros(num_terms, jnp.float32))


def _join_small(operands: Sequence[_Operands]) -> list[_Operands]:
    """Concatenates small leaves of equal types, because a CPU needs up to three kernels per sum."""
    small = [leaves for leaves in operands if leaves[0].size <= _MAX_JOINED_ELEMENTS]
    large = [leaves for leaves in operands if leaves[0].size > _MAX_JOINED_ELEMENTS]
    kinds = [tuple((x.dtype, varying_axes(x)) for x in leaves) for leaves in small]
    sizes = [leaves[0].size for leaves in small]
    joined = []
    for members in group_into_buckets(kinds, sizes, _VECTOR_ELEMENTS):
        joined.append(jax.tree.map(_concatenate, *(small[i] for i in members)))
    return large + joined


@jax.jit(inline=True)  # traced once for all trees
def _concatenate(*leaves: jax.Array) -> jax.Array:
    # The barrier keeps the terms out of this kernel, so that all trees share its code.
    return jax.lax.optimization_barrier(jnp.concatenate(leaves, axis=None))


def _sum_each(terms: Sequence[jax.Array]) -> jax.Array:
    """Returns the sum of each of these arrays, which have the same shape."""
    terms, shape = [x.astype(jnp.float32) for x in terms], terms[0].shape
    # XLA's CPU backend stores each term in memory before it sums it, unless a single reduction has
    # several operands. Along a sharded dim, that would need a collective for the sums of all rows.
    if len(shape) > 1 and shape[-1] in _ROW_LENGTHS and is_one_cpu_device():
        axes = tuple(sorted(frozenset[str]().union(*map(varying_axes, terms))))
        terms, zeros = mark_varying((terms, [np.float32(0)] * len(terms)), axes)
        terms = jax.lax.reduce(terms, zeros, _add_pairs, dimensions=(len(shape) - 1,))
    return jnp.stack([jnp.sum(x) for x in terms])


def _add_pairs(a: list[jax.Array], b: list[jax.Array]) -> list[jax.Array]:
    """This is not a lambda, because the Trainer compares two traces, and thus their functions."""
    return list(map(jnp.add, a, b))
