"""Finds the band of a constant mask: whether it is causal, and whether it has a window."""

import math
from typing import Any

import jax
import jax.numpy as jnp

from jdml.models.attention.visible import Band
from jdml.rewrite.attention.dim_labels import AttentionLayout, DimLabels
from jdml.rewrite.attention.mask_expressions import is_among
from jdml.rewrite.attention.mask_views import MaskCondition

_PAIRS_AT_ONCE = 2**20
"""A mask is checked in parts of this size, with up to 16 bytes for each pair."""
_INFINITE_DISTANCE = 2**30
"""More than any distance between two positions."""


def find_band(condition: MaskCondition, layout: AttentionLayout) -> tuple[Band, bool]:
    """The narrowest band around all pairs that a constant shows, and whether it shows all of it."""
    view = condition.view
    num_queries, num_keys = layout.shape(layout.score_dims[-2:])
    parts = math.ceil(num_queries * num_keys / _PAIRS_AT_ONCE)
    question = (condition[1:], view.dims, layout, parts)
    answers = view.factory.constants.summarize(
        _measure_key_distances, view.array, *question, num_chunks=parts
    )
    before, hidden_before, after, hidden_after = zip(*answers, strict=True)
    band = Band(
        None if max(before) == num_queries - 1 else max(before),
        None if max(after) == num_keys - 1 else max(after),
    )
    return band, min(hidden_before) > max(before) and min(hidden_after) > max(after)


def intersect_bands(first: Band, second: Band) -> Band:
    """The positions that are in both bands."""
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
    """The farthest visible key and the nearest hidden one, before a query and then after it.

    It reads one part of the keys; the last parts may overlap.
    """

    def of_part(x: jax.Array) -> jax.Array:
        size = math.ceil(x.shape[-1] / num_chunks)
        return jax.lax.dynamic_slice_in_dim(x, chunk_index * size, size, x.ndim - 1)

    dims = tuple(dim if size > 1 else () for dim, size in zip(dims, constant.shape, strict=False))
    is_visible = is_among(
        of_part(layout.rearrange(constant, dims, layout.score_dims)), *membership_test
    )
    queries, keys = map(jnp.arange, layout.shape(layout.score_dims[-2:]))
    behind = jax.lax.broadcast_to_rank(queries[:, None] - of_part(keys)[None], is_visible.ndim)
    found = []
    for distance in (behind, -behind):
        found.append(jnp.where(is_visible, distance, 0).max(initial=0))
        found.append(jnp.where(is_visible | (distance < 0), _INFINITE_DISTANCE, distance).min())
    return found
