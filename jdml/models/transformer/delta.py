"""Gated DeltaNet: a linear-attention layer whose state size is independent of the length.

    q, k, v = silu(convolution(x @ kernel))        q and k are then L2-normalized
    β = sigmoid(x @ strength)
    log α = −exp(decay_log_scale) · softplus(x @ decay + decay_bias)
    y = (norm(gated_delta_rule(q / sqrt(key_dim), k, v, α, β)) · silu(x @ output_gate)) @ out

Heads are independent, so they are sharded like those of attention, with one sum after ``out``.

Reference: Yang, Kautz and Hatamizadeh, "Gated Delta Networks", 2024.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jdml.kernels.attention.context_parallel import attention_axis_size
from jdml.models.delta_rule import gated_delta_rule, short_convolution
from jdml.models.transformer.attention import Slot
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.layers import (
    Dense,
    RMSNorm,
    normalised,
    param,
    projection,
    truncated_normal,
)
from jdml.models.transformer.places import segments_of_padding
from jdml.models.transformer.stacks import Stack
from jdml.sharding import constrain

_HEADS = ("batch", None, "heads", None)


class DeltaState(NamedTuple):
    """The state of a layer for decoding.

    Attributes:
      matrix: the recurrent state, float32 [batch, value_heads, key_dim, value_dim].
      earlier: the last inputs of the convolutions of queries, keys and values, each
        [batch, convolution - 1, heads, dim].
    """

    matrix: Any
    earlier: tuple[Any, ...]


class GatedDeltaNet(nnx.Module):
    """The layer, with its input and output projections.

    Args:
      config: shapes and dtypes; ``delta`` is not None.
      rngs: stream ``params``.
      stack: not used.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs, stack: Stack | None = None):
        assert config.delta is not None
        self.sizes, self.dtype = config.delta, config.compute_dtype
        embed, heads, width = (config.embed_dim,), self.sizes.value_heads, self.sizes.convolution
        key_shape, value_shape = self.sizes.keys, self.sizes.values

        def project_to(outputs: tuple[int, int]) -> Dense:
            return projection(config, embed, outputs, ("embed", "heads", "head_dim"), rngs)

        def filters(channels: tuple[int, int]) -> nnx.Param:
            weights = truncated_normal(rngs.params(), (width, *channels), width**-0.5)
            return param(weights, (None, "heads", "head_dim"))

        # Never in fp8, because its errors add up over the positions.
        def scalar_per_head() -> Dense:
            names, flatten = ("embed", "heads"), config.flatten_tokens
            return Dense(
                embed, (heads,), names, rngs.params(), std=config.init_std, flatten=flatten
            )

        self.query, self.query_filter = project_to(key_shape), filters(key_shape)
        self.key, self.key_filter = project_to(key_shape), filters(key_shape)
        self.value, self.value_filter = project_to(value_shape), filters(value_shape)
        self.strength, self.decay = scalar_per_head(), scalar_per_head()
        # As in Mamba-2: rates from 1 to 16 and steps from 0.001 to 0.1, so that heads remember from
        # one position to a thousand.
        rates = jax.random.uniform(rngs.params(), (heads,), jnp.float32, 1, 16)
        steps = 10 ** jax.random.uniform(rngs.params(), (heads,), jnp.float32, -3, -1)
        self.decay_log_scale = param(jnp.log(rates), ("heads",))
        self.decay_bias = param(jnp.log(jnp.expm1(steps)), ("heads",))
        self.norm = RMSNorm(self.sizes.value_dim, epsilon=config.norm_epsilon, name="head_dim")
        self.output_gate = project_to(value_shape)
        names = ("heads", "head_dim", "embed")
        self.out = projection(config, value_shape, embed, names, rngs, residual=True)

    def init_state(self, layers: int, batch: int, capacity: int) -> DeltaState:
        """Creates the zero decoding state for ``layers`` layers; ``capacity`` is ignored."""
        s = self.sizes
        matrix = jnp.zeros((layers, batch, s.value_heads, s.key_dim, s.value_dim), jnp.float32)
        shapes = [(layers, batch, s.convolution - 1, *own) for own in (s.keys, s.keys, s.values)]
        return DeltaState(matrix, tuple(jnp.zeros(shape, self.dtype) for shape in shapes))

    def __call__(
        self,
        x: jax.Array,
        table: object = None,
        cache: DeltaState | None = None,
        start: jax.Array | int = 0,
        window: object = None,
        first: jax.Array | None = None,
        segment_ids: jax.Array | None = None,
        slot: Slot | None = None,
    ) -> tuple[jax.Array, DeltaState | None]:
        """Returns the output, and the updated cache or None if there is no cache.

        The arguments are as in ``Attention``; ``table`` and ``window`` are ignored. ``start`` is
        the position of ``x[:, 0]``, and ``first`` is each example's first position after its left
        padding. With a ``slot``, the cache is stacked over layers, and only ``slot.layer`` is
        updated.

        Raises:
          ValueError: the rules shard the sequence.
        """
        if (parts := attention_axis_size()) > 1:
            raise ValueError(
                f"the rules split 'seq' into {parts} shards, but gated delta-rule layers "
                "(config.delta) need unsharded sequences; map 'seq' to None, and shard 'heads'"
            )
        x = constrain(x, "batch", None, "embed")
        if first is not None:  # zero the left padding, so that it leaves the empty state unchanged
            x = jnp.where(segments_of_padding(first, start, x.shape[1])[..., None], x, 0)
        state = cache or DeltaState(None, (None,) * 3)
        if slot is not None:
            state = jax.tree.map(lambda stored: stored[slot.layer], state)
        mixed, state = self._mix(x, state, segment_ids)
        gate = jax.nn.silu(constrain(self.output_gate(x), *_HEADS).astype(jnp.float32))
        y = self.out((self.norm(constrain(mixed, *_HEADS)) * gate).astype(x.dtype))
        if cache is None or slot is None:
            return y, None if cache is None else state
        return y, jax.tree.map(
            lambda stored, new: stored.at[slot.layer].set(new.astype(stored.dtype)), cache, state
        )

    def _mix(
        self, x: jax.Array, state: DeltaState, segment_ids: jax.Array | None
    ) -> tuple[jax.Array, DeltaState]:
        """The results of the rule, float32 [batch, seq, value_heads, value_dim], and the state."""
        arrays, earlier = [], []
        for project, weights, before in zip(
            (self.query, self.key, self.value),
            (self.query_filter, self.key_filter, self.value_filter),
            state.earlier,
            strict=True,
        ):
            y, last = short_convolution(
                constrain(project(x), *_HEADS),
                weights[...],
                segment_ids=segment_ids,
                earlier=before,
            )
            arrays.append(jax.nn.silu(y))
            earlier.append(last)
        query, key, value = arrays
        query, key = _unit(query) / math.sqrt(self.sizes.key_dim), _unit(key)
        group = self.sizes.value_heads // self.sizes.key_heads
        query, key = _repeated(query, group), _repeated(key, group)
        step = jax.nn.softplus(self.decay(x).astype(jnp.float32) + self.decay_bias[...])
        log_decay = -jnp.exp(self.decay_log_scale[...]) * step
        strength = jax.nn.sigmoid(self.strength(x).astype(jnp.float32))
        mixed, matrix = gated_delta_rule(
            query, key, value, log_decay, strength, segment_ids=segment_ids, state=state.matrix
        )
        return mixed, DeltaState(matrix, tuple(earlier))


def _unit(x: jax.Array) -> jax.Array:
    """L2-normalizes along the last dim; zero vectors stay zero."""
    size = x.shape[-1]
    return normalised(x, 1e-6 / size) / math.sqrt(size)


def _repeated(x: jax.Array, times: int) -> jax.Array:
    """Repeats each head of [batch, seq, heads, dim]; ``jnp.repeat`` has a slower gradient."""
    copies = jnp.stack([x] * times, axis=3)
    return constrain(copies.reshape(*x.shape[:2], -1, x.shape[3]), *_HEADS)
