"""Detects causal and sliding-window structure in a constant attention mask.

Fused kernels accept such a mask as ``Band(before, after)`` instead of an array: each query attends
to that many keys before and after its position, and None means no limit. For example, a lower
triangular mask is ``Band(None, 0)``. The attention fusion pass finds the band by evaluating the
mask at trace time. That takes linear time for a mask that provably depends only on the distance
between query and key, whereas others may have to be read pair by pair.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from jdml.compiler.loss_passes.attention.constant_chunks import slice_compact
from jdml.compiler.loss_passes.attention.constants import ConstantMatrix
from jdml.compiler.loss_passes.attention.dim_labels import AttentionDims, DimLabels
from jdml.compiler.loss_passes.attention.mask_expressions import is_among
from jdml.compiler.loss_passes.attention.mask_views import MaskCondition, MaskView, split_condition
from jdml.kernels.attention.visible import Band

_INFINITE_DISTANCE = 2**30
"""A sentinel that exceeds any distance between two positions."""


def find_band(condition: MaskCondition, layout: AttentionDims) -> tuple[Band, bool]:
    """Finds a band that contains all (query, key) pairs that a constant mask allows.

    Returns:
      ``(band, is_exact)``. If ``is_exact`` is False, the mask also hides some pairs inside the
      band. That band is causal or unlimited, because any other limit would rule out a kernel.
    """
    view = condition.view
    matrix = _as_matrix(view, layout)
    chunks = view.factory.constants.summarize(
        _measure_key_distances, matrix, matrix.chunk_size, condition[1:], view.dims, layout
    )
    has_causal_part = functools.cache(lambda: _has_causal_part(condition, layout))
    before, after, hidden_before, hidden_after = 0, 0, _INFINITE_DISTANCE, _INFINITE_DISTANCE
    is_exact = True
    for i, distances in enumerate(x.tolist() for x in chunks):
        before, hidden_before = max(before, distances[0]), min(hidden_before, distances[1])
        after, hidden_after = max(after, distances[2]), min(hidden_after, distances[3])
        is_exact = hidden_before > before and hidden_after > after
        # If the mask is no band, it only remains to decide whether it is causal. For a mask of two
        # chunks, reading both is cheaper than analyzing its parts.
        if not is_exact and (after > 0 or (i >= 2 and has_causal_part())):
            break
    band = Band(
        None if before == matrix.num_rows - 1 else before,
        None if after == matrix.num_columns - 1 else after,
    )
    return band if is_exact else Band(after=0 if band.after == 0 else None), is_exact


def intersect_bands(first: Band, second: Band) -> Band:
    """Returns the band of positions that both bands allow."""
    sides = zip(first, second, strict=True)
    return Band(*(min((x for x in side if x is not None), default=None) for side in sides))


def _as_matrix(view: MaskView, layout: AttentionDims) -> ConstantMatrix:
    """Returns a constant as matrices with a row per query and a column per key."""
    positions = layout.score_dims[-2:]
    num_queries, num_keys = layout.shape(positions)
    query_dim, key_dim = (view.dims.index(x) if x in view.dims else None for x in positions)
    is_merged = any(len(x) > 1 and {layout.queries, layout.keys} & {*x} for x in view.dims)
    return ConstantMatrix(view.array, num_queries, num_keys, query_dim, key_dim, is_merged)


def _has_causal_part(condition: MaskCondition, layout: AttentionDims) -> bool:
    """Checks, in linear time, whether a mask has the form ``causal & other``."""
    view = condition.view
    if condition.is_negated:
        return False
    return any(
        part.view is not view
        and view.factory.constants.has_constant_diagonals(_as_matrix(part.view, layout))
        and find_band(part, layout)[0].after == 0
        for part in split_condition(view, condition.values, split_constants=True)
    )


def _measure_key_distances(
    chunk: jax.Array,
    first_key: jax.Array,
    num_keys: int,
    membership_test: Any,
    dims: DimLabels,
    layout: AttentionDims,
) -> jax.Array:
    """Measures how far the mask extends from the diagonal, within a chunk of ``num_keys`` keys.

    ``membership_test`` is the ``(values, is_negated)`` pair that converts ``chunk`` to a boolean
    mask, and ``dims`` labels the dims of ``chunk``.

    Returns:
      Four distances from a query: to the farthest visible key before it, the nearest masked key
        before it, the farthest visible key after it, and the nearest masked key after it.
    """
    if (layout.keys,) in dims:
        sizes = (num_keys if i == layout.keys else size for i, size in enumerate(layout.sizes))
        layout = layout._replace(sizes=tuple(sizes))
    dims = tuple(dim if size > 1 else () for dim, size in zip(dims, chunk.shape, strict=False))
    chunk = layout.rearrange(chunk, dims, layout.score_dims)
    # The chunk still has all keys if they were merged with another dim.
    is_visible = is_among(slice_compact(chunk, first_key, num_keys, -1), *membership_test)
    queries, keys = jnp.arange(layout.sizes[layout.queries]), first_key + jnp.arange(num_keys)
    offsets, batch_dims = queries[:, None] - keys[None], tuple(range(is_visible.ndim - 2))
    in_any, in_all = is_visible.any(batch_dims), is_visible.all(batch_dims)
    distances = []
    for distance in (offsets, -offsets):
        distances.append(jnp.where(in_any, distance, 0).max(initial=0))
        distances.append(jnp.where(in_all | (distance < 0), _INFINITE_DISTANCE, distance).min())
    return jnp.stack(distances)
