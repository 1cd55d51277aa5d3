"""Ring attention: keys and values are passed around a ring of devices.

The sequence is sharded over K devices. In round r device i has the keys of device i − r, and adds
them to the running sums of its queries while the next keys are being sent. In the backward pass the
keys go around the ring again, followed by their gradients one round later. Every device adds its
contribution to the gradients, and they are complete when they return to the device that owns the
keys. No device stores arrays of the full sequence length: memory is O(seq / K).

With a causal mask and zig-zag order (``order.py``), every device computes half of the matmuls in
each round. Each device has an early and a late chunk of c positions, both for queries and for keys:

- Its own keys (round 0) need a causal mask on 2c × 2c scores.
- Of the keys of an earlier device, both chunks of queries attend to the early keys, and none to the
  late ones.
- Of the keys of a later device, the late queries attend to both chunks, and the early ones to none.

In the last two cases, late queries attend to early keys. In addition, early queries attend to early
keys, or late queries to late keys. A round is therefore two c × c matmuls without a mask, whose
positions depend on the device. In contiguous order a device skips the masked rounds, but then waits
for the last device, which has no round to skip.

References: Liu, Zaharia and Abbeel, "Ring Attention with Blockwise Transformers for Near-Infinite
Context", 2023; zig-zag order: Brandon et al., "Striped Attention", 2023 (its problem), and Llama
Team, "The Llama 3 Herd of Models", 2024 (this order).
"""

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp

from jdml.kernels.attention.blocks import (
    BlockPair,
    BlockPairs,
    Gradients,
    Scores,
    SoftmaxSums,
    all_pairs,
    attend_pairs,
    causal_pairs,
    gradients_of_pairs,
    grouped,
    ungrouped,
)
from jdml.kernels.attention.form import Arrays, Residuals, ShardedAttention
from jdml.kernels.attention.mask import Labels, Limits


@dataclass(frozen=True)
class Ring(ShardedAttention):
    """Ring attention; see the module docstring.

    Each device sends, per layer, K − 1 times its keys and values in both passes, and K − 1 times
    their float32 gradients in the backward pass."""

    def forward(
        self, query: jax.Array, key: jax.Array, value: jax.Array, limits: Limits
    ) -> Residuals:
        """See ``ShardedAttention``."""
        queries, last_round = grouped(query, key.shape[1]), self.axis_size - 1

        def run_round(number: Any, carry: Any) -> Any:
            summed, held = carry
            arriving = self._send(held)
            return self.attend_round(number, summed, queries, held, limits), arriving

        held = jnp.stack([key, value])
        arriving = self._send(held) if last_round else held
        summed = self.attend_round(0, SoftmaxSums.initial(queries), queries, held, limits)
        if last_round:
            summed, held = jax.lax.fori_loop(1, last_round, run_round, (summed, arriving))
            summed = self.attend_round(last_round, summed, queries, held, limits)
        return Residuals(query, key, value, *summed.finish(query.dtype))

    def backward(self, kept: Residuals, gradient: jax.Array, limits: Limits) -> Arrays:
        """Returns the gradients of the local query, key and value.

        Rounds run in the order 1, …, K − 1, 0. ``held`` has the stacked keys and values of a round,
        and ``d_to_send`` their gradient, summed over the devices that they have visited. Rounds 1
        and K − 1 are outside the loop: the former receives no gradient, and the latter passes no
        keys on.
        """
        query, key, value = kept[:3]
        last_round, saved = self.axis_size - 1, self.for_backward(kept, gradient)
        zeros = Gradients.zeros(grouped(query, key.shape[1]), key)

        def add(number: Any, d_query: jax.Array, held: jax.Array) -> Any:
            """Adds a round to the query's gradient, and returns the gradient of ``held``."""
            start = zeros._replace(query=d_query)
            d_query, *d_held = self.gradients_of_round(number, start, saved, held, limits)
            return d_query, jnp.stack(d_held)

        def run_round(number: Any, carry: Any) -> Any:
            d_query, held, d_to_send = carry
            arriving, d_received = self._send(held), self._send(d_to_send)
            d_query, d_held = add(number, d_query, held)
            return d_query, arriving, d_received + d_held

        local_kv, d_query, d_remote = jnp.stack([key, value]), zeros.query, None
        if last_round:
            # The gradient of a key starts at the first device that receives the key, and needs K −
            # 1 hops to return.
            first_kv = self._send(local_kv)
            held = self._send(first_kv) if last_round > 1 else first_kv
            d_query, d_to_send = add(1, d_query, first_kv)
            if last_round > 1:
                d_query, held, d_to_send = jax.lax.fori_loop(
                    2, last_round, run_round, (d_query, held, d_to_send)
                )
                d_received = self._send(d_to_send)
                d_query, d_held = add(last_round, d_query, held)
                d_to_send = d_received + d_held
            d_remote = self._send(d_to_send)
        # The device's own keys are processed last, while their gradients are being returned.
        d_query, d_local = add(0, d_query, local_kv)
        d_local = d_local if d_remote is None else d_remote + d_local
        d_key, d_value = d_local.astype(key.dtype)
        return ungrouped(d_query).astype(query.dtype), d_key, d_value

    def attend_round(
        self, number: Any, summed: SoftmaxSums, queries: jax.Array, held: jax.Array, limits: Limits
    ) -> SoftmaxSums:
        """Adds the keys of a round to the running sums.

        Args:
          number: the round; the int 0 for the device's own keys.
          summed: the sums of the earlier rounds.
          queries: [batch, kv_heads, group, seq / K, head_dim].
          held: keys and values, [2, batch, kv_heads, seq / K, head_dim].
          limits: segments and window, for all positions.
        """
        work = self._work_of_round(number, held.shape[-2], limits)
        return attend_pairs(summed, queries, held, *work)

    def gradients_of_round(
        self, number: Any, sums: Gradients, saved: Any, held: jax.Array, limits: Limits
    ) -> Gradients:
        """Adds the gradients of a round to ``sums``; see ``for_backward`` and ``attend_round``."""
        work = self._work_of_round(number, held.shape[-2], limits)
        return gradients_of_pairs(sums, saved, held, *work)

    def labels_of_round(self, number: Any, length: int, limits: Limits) -> tuple[Labels, Labels]:
        """Returns the positions and segment ids of the local queries and of a round's keys."""
        device = jax.lax.axis_index(self.axis) if self.axis_size > 1 else 0
        source = (device - number) % self.axis_size
        return self.labels_of(device, length, limits), self.labels_of(source, length, limits)

    def pairs_of_round(self, number: Any, length: int, size: int) -> BlockPairs:
        """The pairs of tiles of ``size`` positions for the keys of a round."""
        if not self.causal:
            return all_pairs(length, length, size)
        if isinstance(number, int) and number == 0:
            # A device's own positions are always in the order of the text, also in zig-zag order.
            return causal_pairs(length, size)
        # True if the keys come from an earlier device.
        is_earlier = number <= jax.lax.axis_index(self.axis)
        if self.order == "contiguous":
            count, pair = all_pairs(length, length, size)
            return BlockPairs(jnp.where(is_earlier, count, 0), pair)
        chunk = length // 2
        square = all_pairs(chunk, chunk, size)
        # The second matmul is early × early for an earlier device's keys, and else late × late.
        diagonal_start = jnp.where(is_earlier, 0, chunk)

        def pair_of_halves(number: Any) -> BlockPair:
            queries, keys = square.pair(number % square.count)
            is_common = number < square.count  # late queries, early keys
            return BlockPair(
                queries + jnp.where(is_common, chunk, diagonal_start),
                keys + jnp.where(is_common, 0, diagonal_start),
            )

        return BlockPairs(2 * square.count, pair_of_halves)

    def _work_of_round(self, number: Any, length: int, limits: Limits) -> tuple[BlockPairs, Scores]:
        """Returns the tile pairs of a round, and the ``Scores`` that computes and masks them."""
        queries, keys = self.labels_of_round(number, length, limits)
        # Keys of other devices need no causal mask, because masked tiles are not in the pairs.
        is_own = isinstance(number, int) and number == 0
        if is_own and limits.segments is None and limits.window is None:
            # The device's own positions are in the order of the text.
            queries = keys = Labels(None, None)
        scores = self.scores(length, queries, keys, limits, self.causal and is_own)
        return self.pairs_of_round(number, length, scores.block), scores

    def _send(self, x: jax.Array) -> jax.Array:
        k = self.axis_size
        return jax.lax.ppermute(x, self.axis, [(i, (i + 1) % k) for i in range(k)])
