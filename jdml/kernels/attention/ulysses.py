"""All-to-all attention (Ulysses): changes from sharded positions to sharded heads and back.

The sequence is sharded over K devices. Before attention, an all-to-all gives each device all
positions for 1/K of the heads; another one after attention restores the original sharding. In
between, each device computes ordinary attention for its heads. The size of the axis must therefore
divide the number of query heads.

Queries are exchanged at once, and keys and values one slice at a time (``pieces.py``). If the size
of the axis does not divide the number of key heads, the key heads of a slice are repeated up to the
least common multiple of both. Each device then receives exactly the key heads that its queries use.

Reference: Jacobs et al., "DeepSpeed Ulysses", 2023.
"""

import math
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from jdml.kernels.attention import blocks
from jdml.kernels.attention.blocks import BlockPair, BlockPairs, Saved, grouped, slope, ungrouped
from jdml.kernels.attention.form import Arrays, Residuals
from jdml.kernels.attention.mask import Labels, Limits
from jdml.kernels.attention.order import chunk_places
from jdml.kernels.attention.pieces import NO_PAIRS, ChunkPairs, InPieces
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import entry_to_axes


@dataclass(frozen=True)
class Ulysses(InPieces):
    """All-to-all attention; see the module docstring.

    Each device sends, per layer, (K − 1) / K of these arrays: its queries and outputs, in the
    backward pass their gradients and one float32 for each query and head, in both passes its keys
    and values, and in the backward pass their gradients. Repeated key heads are sent repeatedly.

    The stored queries have all positions of the device's query heads.
    """

    def forward(
        self, query: jax.Array, key: jax.Array, value: jax.Array, limits: Limits
    ) -> Residuals:
        """See ``ShardedAttention``."""
        query = self._to_heads(query)
        summed = self.attend(grouped(query, self._kv_heads(key)), key, value, limits)
        output, log_sum = summed.finish(query.dtype)
        return Residuals(query, key, value, self._to_positions(output), log_sum)

    def backward(self, kept: Residuals, gradient: jax.Array, limits: Limits) -> Arrays:
        """See ``ShardedAttention``."""
        query, key, value, output, log_sum = kept
        d_output = self._to_heads(gradient)
        # slope() is sum(output * gradient) for each query and head, called D in FlashAttention.
        slopes = self._to_heads(slope(output, gradient)[..., None])[..., 0]
        groups = (grouped(x, self._kv_heads(key)) for x in (query, d_output, log_sum, slopes))
        d_query, d_key, d_value = self.gradients(Saved(*groups), key, value, limits)
        return self._to_positions(ungrouped(d_query).astype(query.dtype)), d_key, d_value

    def kept_specs(self, spec: Any) -> Residuals:
        """Returns the residuals' specs; queries and log-sum-exp stay sharded by head."""
        batch, heads, seq, _ = spec
        heads = axes_to_entry((*entry_to_axes(heads), *entry_to_axes(seq)))
        by_heads: Any = P(batch, heads, None, None)
        of_log_sum: Any = P(batch, heads, None)
        return Residuals(by_heads, spec, spec, spec, of_log_sum)

    def fetch(self, pair: jax.Array) -> jax.Array:
        """Reshards a slice of the stacked keys and values by head, repeating heads if needed."""
        times = self._repeats(pair.shape[2])
        return self._to_heads(pair if times == 1 else pair.repeat(times, axis=2))

    def return_gradients(self, pair: jax.Array, like: jax.Array) -> jax.Array:
        """Reshards a slice's gradients by position, and sums over repeated key heads."""
        back, times = self._to_positions(pair.astype(like.dtype)), self._repeats(like.shape[1])
        if times == 1:
            return back
        copies = back.reshape(*back.shape[:2], -1, times, *back.shape[3:])
        return jnp.sum(copies, axis=3, dtype=jnp.float32).astype(back.dtype)

    def labels_of_queries(self, length: int, limits: Limits) -> Labels:
        """Returns the positions and segment ids of all queries, since each device has them all."""
        return self.labels(length, limits)

    def meeting(self) -> ChunkPairs:
        """Lists the key chunks to which each query chunk of the full sequence attends."""
        # A device holds one chunk of the sequence, or two in zig-zag order. places maps a chunk's
        # index in the text to its index after the all-to-all.
        places = chunk_places(self.axis_size, self.order)
        n = len(places)
        if not self.causal:
            return ChunkPairs(NO_PAIRS, blocks.all_pairs(n, n, 1))
        # Without its diagonal, the triangle of n chunks is that of n − 1, one row further down.
        below_diagonal = blocks.causal_pairs(n - 1, 1)

        def earlier(i: Any) -> BlockPair:
            query, key = below_diagonal.pair(i)
            return BlockPair(jnp.asarray(places)[query + 1], jnp.asarray(places)[key])

        chunks_per_device = n // self.axis_size
        diagonal = BlockPairs(
            self.axis_size, lambda i: BlockPair(i * chunks_per_device, i * chunks_per_device)
        )
        return ChunkPairs(diagonal, BlockPairs(below_diagonal.count, earlier))

    def check(self, heads: int, length: int) -> None:
        """See ``ShardedAttention``."""
        super().check(heads, length)
        k = self.axis_size
        if heads % k:
            below, above = heads // k * k, -(-heads // k) * k
            raise ValueError(
                f"attention='ulysses' shards the query heads of a device over axis {self.axis!r} "
                f"of size {k}, which does not divide {heads}; the nearest numbers of heads are "
                f"{f'{below} and {above}' if below else above}, or use attention='ring', which "
                "does not shard heads"
            )

    def _repeats(self, kv_heads: int) -> int:
        """Returns the number of copies of each key head needed to shard key heads evenly."""
        return math.lcm(kv_heads, self.axis_size) // kv_heads

    def _kv_heads(self, key: jax.Array) -> int:
        """Number of key heads of a device after the all-to-all."""
        return math.lcm(key.shape[1], self.axis_size) // self.axis_size

    def _to_heads(self, x: jax.Array) -> jax.Array:
        """All-to-all: [..., heads, seq / K, head_dim] → [..., heads / K, seq, head_dim]."""
        return self._exchange(x, x.ndim - 3, x.ndim - 2)

    def _to_positions(self, x: jax.Array) -> jax.Array:
        """All-to-all: [..., heads / K, seq, head_dim] → [..., heads, seq / K, head_dim]."""
        return self._exchange(x, x.ndim - 2, x.ndim - 3)

    def _exchange(self, x: jax.Array, split: int, join: int) -> jax.Array:
        if self.axis_size == 1:
            return x
        return jax.lax.all_to_all(x, self.axis, split, join, tiled=True)
