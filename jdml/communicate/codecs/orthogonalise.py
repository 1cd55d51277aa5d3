"""Orthonormalizes the rows of many thin matrices, by Gram-Schmidt on their Gram matrices.

PowerSGD uses this for its low-rank factors. The sequential computation runs on ``r × r`` Gram
matrices, which are stacked for all leaves. For any rank r, a pass takes two matmuls per matrix,
plus one small all-reduce if the long dim is sharded. The alternatives communicate more: Householder
QR gathers a sharded matrix, and row-by-row Gram-Schmidt needs an all-reduce for each row.

The condition number of a Gram matrix is the square of that of the matrix. After one pass, which is
Cholesky-QR, the rows are therefore not exactly orthogonal. Two passes are enough for condition
numbers up to 10^3, and three up to 10^5.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp

from jdml.communicate.wire import varying_axes

_UNRESOLVED = 1e-5
"""Threshold for the squared norm of a unit row after earlier rows are projected out.

Below it, the rounding errors of the f32 Gram matrix are too large, so normalizing the row is left
to the next pass.
"""
_DEAD = 1e-3
"""The threshold for the last pass. A row below it is only rounding error, and is set to zero."""


def orthonormal_rows(
    matrices: Sequence[jax.Array], num_batch_dims: Sequence[int]
) -> list[jax.Array]:
    """Computes matrices P with orthonormal rows that span the rows of the given matrices.

    ``P P^T = 1``, except for linearly dependent rows. A row that depends on earlier rows becomes
    zero, or, because of rounding errors, an arbitrary direction orthogonal to them. ``P^T P`` is a
    projection in any case. A matrix with NaN or infinity becomes NaN.

    Args:
      matrices: f32 ``[*batch, r, *long]``, with the same r for all; not empty.
      num_batch_dims: Number of batch dims of each array.

    Reference: Fukaya et al., "Shifted Cholesky QR for Computing the QR Factorization of
    Ill-Conditioned Matrices", SIAM J. Sci. Comput. 2020 (three passes of Cholesky-QR; the paper
    shifts the diagonal, while here rows with small pivots are left for the next pass).
    """
    batches = list(num_batch_dims)
    rows = [_to_unit_maximum(p, b) for p, b in zip(matrices, batches, strict=True)]
    # Each pass computes the Gram matrix P Pᵀ, derives T from it, and replaces P by T P.
    for floor, keep in ((_UNRESOLVED, True), (_UNRESOLVED, True), (_DEAD, False)):
        grams = [
            product(p, p, b, range(b + 1, p.ndim), range(b + 1, p.ndim))
            for p, b in zip(rows, batches, strict=True)
        ]
        combinations = _gram_schmidt_of_all(grams, floor, keep)
        rows = [
            product(t, p, b, [b + 1], [b])
            for t, p, b in zip(combinations, rows, batches, strict=True)
        ]
    return rows


def unit_rows(p: jax.Array, num_batch_dims: int) -> jax.Array:
    """Normalizes the rows of ``[*batch, r, *long]`` to length 1; zero rows stay zero."""
    p = _to_unit_maximum(p, num_batch_dims)
    squares = jnp.sum(p * p, axis=tuple(range(num_batch_dims + 1, p.ndim)), keepdims=True)
    return p / jnp.where(squares == 0, 1, jnp.sqrt(squares))


def product(
    a: jax.Array, b: jax.Array, num_batch_dims: int, a_dims: Sequence[int], b_dims: Sequence[int]
) -> jax.Array:
    """Contracts ``a_dims`` with ``b_dims`` in full f32 precision.

    Returns ``[*batch, *rest of a, *rest of b]``.
    """
    batch = tuple(range(num_batch_dims))
    return jax.lax.dot_general(
        a,
        b,
        ((tuple(a_dims), tuple(b_dims)), (batch, batch)),
        precision=jax.lax.Precision.HIGHEST,
        preferred_element_type=jnp.float32,
    )


def _to_unit_maximum(p: jax.Array, num_batch_dims: int) -> jax.Array:
    """Divides each row by its absolute maximum, so that squares neither overflow nor underflow."""
    largest = jnp.max(jnp.abs(p), axis=tuple(range(num_batch_dims + 1, p.ndim)), keepdims=True)
    # XLA divides by multiplying with the inverse. The inverse of a very large number is subnormal,
    # and would be flushed to zero, so the division is made in two steps.
    prescale = jnp.where(largest > 2.0**64, 2.0**-64, jnp.where(largest < 2.0**-64, 2.0**64, 1.0))
    largest = largest * prescale
    return (p * prescale) / jnp.where(largest == 0, 1, largest)


def _gram_schmidt_of_all(grams: list[jax.Array], floor: float, keep: bool) -> list[jax.Array]:
    """Applies :func:`_gram_schmidt` to Gram matrices ``[*batch, r, r]``, stacked where possible.

    Only arrays that vary over the same mesh axes are stacked. Otherwise JAX's types would no longer
    show over which axes each of them is replicated.
    """
    groups: dict[frozenset[str], list[int]] = {}
    for i, gram in enumerate(grams):
        groups.setdefault(varying_axes(gram), []).append(i)
    out = list(grams)
    for members in groups.values():
        square = grams[members[0]].shape[-2:]
        stacked = jnp.concatenate([grams[i].reshape(-1, *square) for i in members])
        combinations = _gram_schmidt(stacked, floor, keep)
        sizes = [math.prod(grams[i].shape[:-2]) for i in members]
        for i, part in zip(members, jax.lax.split(combinations, sizes), strict=True):
            out[i] = part.reshape(grams[i].shape)
    return out


def _gram_schmidt(gram: jax.Array, floor: float, keep: bool) -> jax.Array:
    """Lower-triangular ``T`` such that the rows of ``T P`` are orthonormal, where ``P P^T = gram``.

    Args:
      gram: f32 ``[num_matrices, r, r]``.
      floor: A row is not normalized if its squared length after the projections is below this.
      keep: Whether such a row keeps its length; otherwise it is replaced by zeros.
    """
    rank = gram.shape[-1]
    squares = jnp.diagonal(gram, axis1=1, axis2=2)
    inverse_norms = jnp.where(squares < jnp.finfo(jnp.float32).tiny, 0, jax.lax.rsqrt(squares))
    # Work with rows of length 1. The last line folds this scaling into T.
    gram = gram * inverse_norms[:, :, None] * inverse_norms[:, None, :]

    def orthogonalise(k: jax.Array, t: jax.Array) -> jax.Array:
        # Rows are represented by their coefficients over the rows of P, so <x, y> = x gram yᵀ.
        # Start from row k, project out the finished rows of t (the others are 0), and normalize.
        column = jax.lax.dynamic_index_in_dim(gram, k, 2, keepdims=False)
        overlaps = product(t, column, 1, [2], [1])
        row = (jnp.arange(rank) == k) - product(overlaps, t, 1, [1], [1])
        norm_sq = product(product(row, gram, 1, [1], [1]), row, 1, [1], [1])[:, None]
        is_small = norm_sq <= floor
        row = jnp.where(
            is_small, row if keep else 0, row / jnp.sqrt(jnp.where(is_small, 1, norm_sq))
        )
        return jax.lax.dynamic_update_index_in_dim(t, row, k, 1)

    # gram - gram gives zeros that vary over the same mesh axes as gram, and keeps its NaNs.
    t = jax.lax.fori_loop(0, rank, orthogonalise, gram - gram)
    return t * inverse_norms[:, None, :]
