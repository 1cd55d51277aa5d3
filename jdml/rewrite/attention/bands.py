"""Detects causal and sliding-window structure in a constant attention mask.

Fused kernels accept such a mask as ``Band(before, after)`` instead of an array: each query attends
to that many keys before and after its position, and None means no limit. For example, a lower
triangular mask is ``Band(None, 0)``. The attention fusion pass finds the band by evaluating the
mask at trace time.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp

from jdml.models.attention.visible import Band
from jdml.rewrite.attention.dim_labels import AttentionLayout, DimLabels
from jdml.rewrite.attention.mask_expressions import is_among
from jdml.rewrite.attention.mask_views import MaskCondition

_PAIRS_AT_ONCE = 2**20
"""The number of (query, key) pairs checked per chunk. Each pair needs up to 16 bytes."""
_INFINITE_DISTANCE = 2**30
"""A sentinel that exceeds any distance between two positions."""


def find_band(condition: MaskCondition, layout: AttentionLayout) -> tuple[Band, bool]:
    """Finds the narrowest band that contains all (query, key) pairs that a constant mask allows.

    Returns:
      ``(band, is_exact)``. If ``is_exact`` is False, the mask also hides some pairs inside the
      band.
    """
    view = condition.view
    num_queries, num_keys = layout.shape(layout.score_dims[-2:])
    num_chunks = math.ceil(num_queries * num_keys / _PAIRS_AT_ONCE)
    static_args = (condition[1:], view.dims, layout, num_chunks)
    distances = view.factory.constants.summarize(
        _measure_key_distances, view.array, *static_args, num_chunks=num_chunks
    )
    # Each has one distance per chunk: to the farthest visible key, or to the nearest hidden one.
    before, hidden_before, after, hidden_after = zip(*distances, strict=True)
    band = Band(
        None if max(before) == num_queries - 1 else max(before),
        None if max(after) == num_keys - 1 else max(after),
    )
    is_exact = min(hidden_before) > max(before) and min(hidden_after) > max(after)
    return band, is_exact


def intersect_bands(first: Band, second: Band) -> Band:
    """Returns the band of positions that both bands allow."""
    sides = zip(first, second, strict=True)
    return Band(*(min((x for x in side if x is not None), default=None) for side in sides))


def _measure_key_distances(
    constant: jax.Array,
    chunk_index: jax.Array,
    membership_test: Any,
    dims: DimLabels,
    layout: AttentionLayout,
    num_chunks: int,
) -> list[jax.Array]:
    """Measures how far the mask extends from the diagonal, within one chunk of the keys.

    The last chunks may overlap. ``membership_test`` is the ``(values, is_negated)`` pair that
    converts ``constant`` to a boolean mask, and ``dims`` labels the dims of ``constant``.

    Returns:
      Four distances from a query: to the farthest visible key before it, the nearest masked key
        before it, the farthest visible key after it, and the nearest masked key after it.
    """

    def take_chunk(x: jax.Array) -> jax.Array:
        size = math.ceil(x.shape[-1] / num_chunks)
        return jax.lax.dynamic_slice_in_dim(x, chunk_index * size, size, x.ndim - 1)

    dims = tuple(dim if size > 1 else () for dim, size in zip(dims, constant.shape, strict=False))
    mask_chunk = take_chunk(layout.rearrange(constant, dims, layout.score_dims))
    is_visible = is_among(mask_chunk, *membership_test)
    queries, keys = map(jnp.arange, layout.shape(layout.score_dims[-2:]))
    offsets = jax.lax.broadcast_to_rank(queries[:, None] - take_chunk(keys)[None], is_visible.ndim)
    distances = []
    for distance in (offsets, -offsets):
        distances.append(jnp.where(is_visible, distance, 0).max(initial=0))
        distances.append(jnp.where(is_visible | (distance < 0), _INFINITE_DISTANCE, distance).min())
    return distances
