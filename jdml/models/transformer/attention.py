"""Grouped-query attention, optionally causal, with rotary positions, and with a cache.

Arrays have heads before positions throughout, so that both matmuls have leading batch dims, one
contracted dim and no transposed operand. In training, if all scores are computed at once, keys and
values are repeated for each query head. The copies are small compared with the scores, and heads
stay sharded even if there are fewer key heads than devices. In decoding the keys and values are the
large arrays, so the queries are grouped instead.

``config.attention`` selects the algorithm, see ``forms.py``.

References: Ainslie et al., "GQA", 2023; windows: Beltagy et al., "Longformer", 2020.
"""

import dataclasses
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.forms import attend_as
from jdml.models.transformer.layers import Dense, make_head_norm, normalised, projection
from jdml.models.transformer.places import places_of, segments_of_padding
from jdml.models.transformer.rotary import Rotary, rotate
from jdml.models.transformer.scores import seen, weights_of
from jdml.models.transformer.stacks import Stack
from jdml.sharding import AxesExcept, constrain
from jdml.sharding.platforms import row_major_on_gpus

# Inside a layer, positions are not sharded over the axes that shard its heads. Between layers
# (``sequence_parallel``) they may be.
_POSITIONS = AxesExcept("seq", "heads")


class LayerCache(NamedTuple):
    """Keys and values of one layer, [batch, kv_heads, length, head_dim]."""

    keys: jax.Array
    values: jax.Array


class Slot(NamedTuple):
    """A layer's entry in a ``LayerCache`` whose arrays are stacked over layers.

    Attributes:
      layer: int32 scalar, the index into the leading dim.
      is_empty: whether the cache is known to have no earlier positions, as in prefill.
    """

    layer: jax.Array | int
    is_empty: bool = False


class Attention(nnx.Module):
    """The attention layer, with its input and output projections.

    Args:
      config: shapes and dtypes.
      rngs: stream ``params``.
      stack: the group of identically shaped layers to which this layer belongs. It specifies
        whether the layer reuses the keys and values of an earlier layer (its *lender*), provides
        them to later layers, or uses one projection for both. None for ordinary attention.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs, stack: Stack | None = None):
        embed, head = config.embed_dim, config.head_dim
        heads, kv_heads = config.num_heads, config.num_kv_heads
        self.config = config
        self.lends = stack is not None and stack.lends
        has_keys = stack is None or stack.lender is None
        has_values = has_keys and not (stack and stack.keys_as_values)
        # The window of all layers. If layers differ, it is an argument of each call.
        self.window = config.window if all(config.has_window) else None
        scale = config.attention_scale
        self.scale = 1.0 if scale is None else scale * math.sqrt(head)

        def input_projection(num: int, name: str, width: int = head) -> Dense:
            names, bias = ("embed", name, "head_dim"), config.biases != "none"
            return projection(config, (embed,), (num, width), names, rngs, bias=bias)

        # With an output gate, this projection computes both the queries and the gate.
        self.query = input_projection(
            heads, "heads", head * (2 if config.parts.attention_gate else 1)
        )
        self.key = nnx.data(input_projection(kv_heads, "kv_heads") if has_keys else None)
        self.value = nnx.data(input_projection(kv_heads, "kv_heads") if has_values else None)
        names, bias = ("heads", "head_dim", "embed"), config.biases == "all"
        self.out = projection(
            config, (heads, head), (embed,), names, rngs, bias=bias, residual=True
        )
        self.query_norm = nnx.data(make_head_norm(config, heads, "heads"))
        self.key_norm = nnx.data(make_head_norm(config, kv_heads, "kv_heads") if has_keys else None)

    def init_state(self, layers: int, batch: int, capacity: int) -> LayerCache | None:
        """Creates an empty KV cache for ``layers`` layers; None if they use their lender's."""
        c = self.config
        if self.key is None:
            return None
        shape = (layers, batch, c.num_kv_heads, capacity, c.head_dim)
        # Keys and values need separate buffers, because a buffer that appears twice cannot be
        # donated.
        return LayerCache(jnp.zeros(shape, c.compute_dtype), jnp.zeros(shape, c.compute_dtype))

    def __call__(
        self,
        x: jax.Array,
        table: Rotary | None,
        cache: LayerCache | None = None,
        start: jax.Array | int = 0,
        window: jax.Array | None = None,
        first: jax.Array | None = None,
        segment_ids: jax.Array | None = None,
        slot: Slot | None = None,
    ) -> tuple[jax.Array, LayerCache | None]:
        """Returns the layer's output and its cache.

        There are three modes. Training attends within ``x``. Prefill (``slot.is_empty``) does so
        too, and also fills the cache. Decoding appends to the cache and attends to its contents.

        Args:
          x: [batch, seq, embed].
          table: rotary angles of the ``seq`` positions; None for no rotary positions.
          cache: keys and values of earlier positions, for causal attention; None attends within
            ``x``. A layer with a lender receives the lender's keys and values here. A lender
            returns its keys and values even if ``cache`` is None.
          start: int32 scalar, position of ``x[:, 0]`` in the cache.
          window: int32 scalar, the window of this layer, if layers differ.
          first: int32 [batch], the first position of the cache that is not masked; None for all.
          segment_ids: int32 [batch, seq]; tokens only attend to tokens with the same id. It is
            not supported with a cache.
          slot: the index of this layer, if ``cache`` is stacked over layers.
        """
        x = constrain(x, "batch", _POSITIONS, "embed")
        query, gate = self.query(x), None
        if self.config.parts.attention_gate:
            query, gate = jnp.split(query, 2, axis=-1)
        query = self._query(query, table, start, first, segment_ids)
        window_size = self.window if window is None else window
        # A layer that borrows keys and values gets a cache in training too, but no slot.
        if self.key is None:
            assert cache is not None
            new_kv = (
                cache if slot is None else _read_layer_cache(cache, slot, query.dtype, x.shape[1])
            )
            is_training = slot is None
        else:
            new_kv, is_training = self._keys_and_values(self.key, x, table), cache is None
            if cache is not None:
                cache = _write_to_cache(cache, *new_kv, start, slot)
        if cache is None or is_training:
            attended = attend_as(self.config, query, *new_kv, window_size, segment_ids)
            cache = new_kv if self.lends else cache
        # In prefill the prompt only attends to itself, so the training algorithms apply.
        elif slot is not None and slot.is_empty:
            # Otherwise the cache would get cuDNN's memory layout and be transposed afterwards.
            cache = jax.tree.map(row_major_on_gpus, cache)
            # Decoding never uses zig-zag order, and may run on other devices than training.
            config = dataclasses.replace(self.config, attention="auto", seq_order="contiguous")
            padding = None if first is None else segments_of_padding(first, 0, x.shape[1])
            attended = attend_as(config, query, *new_kv, window_size, padding)
        else:
            # Without the barrier, XLA's CPU compiler repeats the update for the slice, in a copy.
            cache = jax.lax.optimization_barrier(cache)
            layer_cache = _read_layer_cache(cache, slot, query.dtype)
            softcap = self.config.attention_softcap
            attended = _attend_grouped(query, layer_cache, start, window_size, softcap, first)
        attended = constrain(attended, "batch", "heads", _POSITIONS, "head_dim").transpose(
            0, 2, 1, 3
        )
        return self.out(attended if gate is None else attended * jax.nn.sigmoid(gate)), cache

    def _query(
        self,
        projected: jax.Array,
        table: Rotary | None,
        start: jax.Array | int,
        first: jax.Array | None,
        segment_ids: jax.Array | None,
    ) -> jax.Array:
        """Applies the norm, scaling and rotary embedding to the projected queries."""
        query, scaling = _heads(projected, "heads"), self.config.rope_scaling
        if self.query_norm is not None:
            query = self.query_norm(query)
        # All algorithms divide scores by sqrt(head_dim); correct for another scale here.
        query = query if self.scale == 1.0 else query * self.scale
        if scaling is not None and scaling.query_growth:
            places = places_of(self.config, projected.shape[1], start, segment_ids)
            if first is not None:
                places = jnp.maximum(places - first[:, None, None], 0)
            stretches = (places // scaling.original_seq_len).astype(jnp.float32)
            growth = 1 + scaling.query_growth * jnp.log1p(stretches)
            query = query * growth[..., None].astype(query.dtype)
        return query if table is None else rotate(query, table)

    def _keys_and_values(self, into_keys: Dense, x: jax.Array, table: Rotary | None) -> LayerCache:
        key = _heads(into_keys(x), "kv_heads")
        value = key if self.value is None else _heads(self.value(x), "kv_heads")
        if self.key_norm is not None:
            key = self.key_norm(key)
        if self.config.parts.value_norm:
            value = normalised(value, self.config.norm_epsilon).astype(value.dtype)
        return LayerCache(key if table is None else rotate(key, table), value)


def _read_layer_cache(
    cache: LayerCache, slot: Slot | None, dtype: jnp.dtype, length: int | None = None
) -> LayerCache:
    """The first ``length`` positions of a layer's part of the cache."""
    own = cache if slot is None else jax.tree.map(lambda x: x[slot.layer], cache)
    return jax.tree.map(lambda x: x[:, :, :length].astype(dtype), own)


def _write_to_cache(
    cache: LayerCache, key: jax.Array, value: jax.Array, start: jax.Array | int, slot: Slot | None
) -> LayerCache:
    """Writes keys and values to the cache at position ``start``, and returns the new cache."""
    layer = () if slot is None else (slot.layer,)
    names = (None,) * len(layer) + ("batch", "kv_heads", None, "head_dim")

    def write(stored: jax.Array, new: jax.Array) -> jax.Array:
        new = (new if slot is None else new[None]).astype(stored.dtype)
        return constrain(
            jax.lax.dynamic_update_slice(stored, new, (*layer, 0, 0, start, 0)), *names
        )

    return LayerCache(write(cache.keys, key), write(cache.values, value))


def _attend_grouped(
    query: jax.Array,
    cache: LayerCache,
    start: jax.Array | int,
    window: jax.Array | int | None,
    softcap: float | None,
    first: jax.Array | None,
) -> jax.Array:
    """Attends to the KV cache in decoding, with queries grouped by key head."""
    batch, heads, seq, head_dim = query.shape
    kv_heads, length = cache.keys.shape[1:3]
    grouped = query.reshape(batch, kv_heads, heads // kv_heads, seq, head_dim)
    past = seen(start + jnp.arange(seq), length, window)
    if first is not None:
        past = past & (jnp.arange(length) >= first[:, None, None, None, None])
    weights = weights_of("bkgtd,bksd->bkgts", grouped, cache.keys, past, softcap)
    mixed = jnp.einsum("bkgts,bksd->bkgtd", weights, cache.values)
    return mixed.reshape(query.shape)


def _heads(x: jax.Array, name: str) -> jax.Array:
    """[batch, seq, heads, head_dim] → [batch, heads, seq, head_dim], sharded over the heads."""
    return constrain(x.transpose(0, 2, 1, 3), "batch", name, _POSITIONS, "head_dim")
