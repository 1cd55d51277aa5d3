"""An additive bias of the attention scores, for implementations that work on tiles.

A bias often contains a mask, as a value such as -1e9. If all keys of a query have that value, its
log-sum-exp rounds to -1e9, from which the backward pass cannot recover the weights. Each query's
largest bias, its *peak*, is therefore subtracted from its scores. The softmax stays the same.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.kernels.attention.blocks import walk
from jdml.kernels.attention.visible import Band, Masks, Span, padded_mask, visible

_KEYS_AT_ONCE = 512


class Bias(NamedTuple):
    """A bias, and its float32 maximum over each query's visible keys (0 if there is none).

    Both broadcast to the scores, [batch, kv_heads, group, queries, keys].
    """

    values: jax.Array
    peak: jax.Array

    @classmethod
    def of(cls, values: jax.Array, band: Band, masks: Masks, num_queries: int) -> Bias:
        """Finds the peaks, without building the mask of all keys at once."""
        num_keys = values.shape[-1]
        size = min(num_keys, _KEYS_AT_ONCE)

        def peak_of_tile(number: int | jax.Array) -> jax.Array:
            # The last tile may overlap the previous one.
            keys = Span(jnp.minimum(number * size, num_keys - size), size)
            tile = jnp.float32(keys.of(values, -1))
            mask = visible(band, masks, Span(0, num_queries), keys)
            if mask is not None:
                tile = jnp.where(mask, tile, -jnp.inf)
            return tile.max(axis=-1, keepdims=True)

        def include_next(number: jax.Array, peak: jax.Array) -> jax.Array:
            return jnp.maximum(peak, peak_of_tile(number + 1))

        peak = walk((num_keys - 1) // size, include_next, peak_of_tile(0))
        return cls(values, jnp.where(peak == -jnp.inf, 0, peak))

    def padded(self, num_queries: int, num_keys: int) -> Bias:
        """Pads to these sizes. A padded query gets a peak that keeps its weights finite."""
        peak = self.peak
        if peak.shape[-2] > 1:
            widths = [(0, 0)] * 3 + [(0, num_queries - peak.shape[-2]), (0, 0)]
            peak = jnp.pad(peak, widths, constant_values=jnp.finfo(jnp.float32).max)
        return Bias(padded_mask(self.values, num_queries, num_keys), peak)

    def add_to(self, scores: jax.Array | float, queries: Span, keys: Span) -> jax.Array:
        """Returns ``scores + bias - peak`` for one tile, in float32."""
        # In this order, a huge bias rounds the scores away, as it does in unfused attention.
        biased = scores + jnp.float32(keys.of(queries.of(self.values, -2), -1))
        return biased - queries.of(self.peak, -2)


def to_operand(bias: jax.Array, num_keys: int) -> jax.Array:
    """Returns a bias in the form for ``call_kernel``, which shards floats by dim -2 under ``seq``.

    That is [..., queries, keys], or [..., keys, 1] if all queries share the bias.
    """
    bias = jnp.broadcast_to(bias, (*bias.shape[:-1], num_keys))
    return bias.swapaxes(-1, -2) if bias.shape[-2] == 1 else bias


def from_operand(bias: jax.Array) -> jax.Array:
    """Converts the result of ``to_operand`` to [..., queries or 1, keys]."""
    return bias.swapaxes(-1, -2) if bias.shape[-1] == 1 else bias


def add_bias_gradient(total: jax.Array, tile: jax.Array, queries: Span, keys: Span) -> jax.Array:
    """Adds the gradient of a tile of scores to ``total``, the float32 gradient of the bias."""
    tile = sum_broadcast_dims(tile, total.shape)
    first_query = 0 if total.shape[-2] == 1 else queries.start
    starts = [jnp.int32(start) for start in (0, 0, 0, first_query, keys.start)]
    before = jax.lax.dynamic_slice(total, starts, tile.shape)
    return jax.lax.dynamic_update_slice(total, before + tile, starts)


def sum_broadcast_dims(gradient: jax.Array, shape: Sequence[int]) -> jax.Array:
    """Sums ``gradient`` in float32 over the dims in which ``shape`` has size 1."""
    dims = [dim for dim, size in enumerate(shape) if size == 1]
    return gradient.sum(dims, jnp.float32, keepdims=True)
