"""Attention with gathered keys: queries stay on their device, and all keys and values are gathered.

The sequence is sharded over K devices. To bound memory, keys and values are all-gathered one slice
at a time, by the loop in ``pieces.py``. The backward pass gathers them again instead of storing
them, and reduce-scatters their gradients. This sends as many bytes as ring attention.

With a causal mask and zig-zag order (device i holds chunks i and 2K − 1 − i of 2K), all devices
have equal work: the early queries of device i attend to i earlier chunks of keys, its late queries
to 2K − 1 − i, and both to their own chunk. In contiguous order device i attends to i + 1/2 of the K
shards.

Reference: Llama Team, "The Llama 3 Herd of Models", 2024, section 3.3.2.
"""

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp

from jdml.kernels.attention.blocks import BlockPair, BlockPairs, all_pairs, grouped, ungrouped
from jdml.kernels.attention.form import Arrays, Residuals
from jdml.kernels.attention.mask import Labels, Limits
from jdml.kernels.attention.order import chunk_places
from jdml.kernels.attention.pieces import NO_PAIRS, ChunkPairs, InPieces


@dataclass(frozen=True)
class Gathered(InPieces):
    """Attention with gathered keys; see the module docstring.

    Each device sends, per layer, K − 1 times its keys and values in both passes, and K − 1 times
    their float32 gradients in the backward pass."""

    def forward(
        self, query: jax.Array, key: jax.Array, value: jax.Array, limits: Limits
    ) -> Residuals:
        """See ``ShardedAttention``."""
        summed = self.attend(grouped(query, key.shape[1]), key, value, limits)
        return Residuals(query, key, value, *summed.finish(query.dtype))

    def backward(self, kept: Residuals, gradient: jax.Array, limits: Limits) -> Arrays:
        """See ``ShardedAttention``."""
        saved = self.for_backward(kept, gradient)
        d_query, d_key, d_value = self.gradients(saved, kept.key, kept.value, limits)
        return ungrouped(d_query).astype(kept.query.dtype), d_key, d_value

    def fetch(self, pair: jax.Array) -> jax.Array:
        """All-gathers a slice of the stacked keys and values along the sequence dim."""
        if self.axis_size == 1:
            return pair
        return jax.lax.all_gather(pair, self.axis, axis=3, tiled=True)

    def return_gradients(self, pair: jax.Array, like: jax.Array) -> jax.Array:
        """Reduce-scatters the gradients of a gathered slice to the devices that own it."""
        if self.axis_size > 1:
            pair = jax.lax.psum_scatter(pair, self.axis, scatter_dimension=3, tiled=True)
        return pair.astype(like.dtype)

    def labels_of_queries(self, length: int, limits: Limits) -> Labels:
        """Returns the positions and segment ids of the local queries."""
        device = jax.lax.axis_index(self.axis) if self.axis_size > 1 else 0
        return self.labels_of(device, length, limits)

    def meeting(self) -> ChunkPairs:
        """Lists the key chunks to which each local query chunk attends."""
        k = self.axis_size
        device = jax.lax.axis_index(self.axis) if k > 1 else 0
        chunks = self.num_chunks
        if not self.causal:
            return ChunkPairs(NO_PAIRS, all_pairs(chunks, chunks * k, 1))
        diagonal = BlockPairs(1, lambda i: BlockPair(0 * i, chunks * device + 0 * i))
        if chunks == 1:
            return ChunkPairs(diagonal, BlockPairs(device, lambda i: BlockPair(0 * i, i)))
        places = jnp.asarray(chunk_places(k, self.order))

        def earlier(i: Any) -> BlockPair:
            is_late = i >= device
            return BlockPair(is_late.astype(i.dtype), places[jnp.where(is_late, i - device, i)])

        return ChunkPairs(diagonal, BlockPairs(2 * k - 1, earlier))
