"""Grouped-query attention, optionally causal, with rotary positions, and with a cache.

Arrays have heads before positions throughout, so that both products have leading batch dims, one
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
from jax.experimental.layout import Layout, with_layout_constraint

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.forms import attend_as
from jdml.models.transformer.layers import Dense, make_head_norm
from jdml.models.transformer.places import segments_of_padding
from jdml.models.transformer.rotary import Rotary, rotary, rotate
from jdml.models.transformer.scores import attend, attend_by_jax, capped, seen, weights_of
from jdml.sharding import AxesExcept, constrain
from jdml.sharding.region import platform

__all__ = [
    "Attention",
    "LayerCache",
    "Rotary",
    "Slot",
    "attend",
    "attend_by_jax",
    "capped",
    "rotary",
    "rotate",
]

# Inside a layer, positions are not sharded over the axes that divide its heads. Between layers
# (``sequence_parallel``) they may be.
_POSITIONS = AxesExcept("seq", "heads")


class LayerCache(NamedTuple):
    """Keys and values of one layer, [batch, kv_heads, length, head_dim]."""

    keys: jax.Array
    values: jax.Array


class Slot(NamedTuple):
    """The place of a layer in a ``LayerCache`` whose arrays have a first dim for all layers.

    ``layer``: int32 scalar. ``is_empty``: whether the cache is known to have no earlier positions.
    """

    layer: jax.Array | int
    is_empty: bool = False


class Attention(nnx.Module):
    """The attention layer, with its input and output projections.

    Args:
      config: shapes and dtypes.
      rngs: stream ``params``.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        embed, head = config.embed_dim, config.head_dim
        heads, kv_heads = config.num_heads, config.num_kv_heads
        flatten = config.flatten_tokens
        names = ("embed", "heads", "head_dim")
        kv_names = ("embed", "kv_heads", "head_dim")
        self.config = config
        # The window of all layers. If layers differ, it is an argument of each call.
        self.window = config.window if all(config.has_window) else None
        scale = config.attention_scale
        self.scale = 1.0 if scale is None else scale * math.sqrt(head)

        def into(num: int, names: tuple[str, ...]) -> Dense:
            outputs, key = (num, head), rngs.params()
            bias, std, matmul = config.biases != "none", config.init_std, config.matmul
            return Dense(
                (embed,), outputs, names, key, bias=bias, std=std, flatten=flatten, matmul=matmul
            )

        self.query = into(heads, names)
        self.key = into(kv_heads, kv_names)
        self.value = into(kv_heads, kv_names)
        self.out = Dense(
            (heads, head),
            (embed,),
            ("heads", "head_dim", "embed"),
            rngs.params(),
            bias=config.biases == "all",
            scale=1 / math.sqrt(2 * config.num_layers),
            std=config.init_std,
            flatten=flatten,
            matmul=config.matmul,
        )
        self.query_norm = nnx.data(make_head_norm(config))
        self.key_norm = nnx.data(make_head_norm(config))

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
        """The layer's output and its cache.

        Args:
          x: [batch, seq, embed].
          table: rotary angles of the ``seq`` positions; None for no rotary positions.
          cache: keys and values of earlier positions, for causal attention; None attends within
            ``x``.
          start: int32 scalar, position of ``x[:, 0]`` in the cache.
          window: int32 scalar, the window of this layer, if layers differ.
          first: int32 [batch], the first position of the cache that is not masked; None for all.
          segment_ids: int32 [batch, seq]; tokens only attend to tokens with the same number. It is
            not supported with a cache.
          slot: the place of this layer, if ``cache`` is that of all layers.
        """
        x = constrain(x, "batch", _POSITIONS, "embed")
        query, key = _heads(self.query(x), "heads"), _heads(self.key(x), "kv_heads")
        if self.query_norm is not None and self.key_norm is not None:
            query, key = self.query_norm(query), self.key_norm(key)
        # All algorithms divide scores by sqrt(head_dim); correct for another scale here.
        query = query if self.scale == 1.0 else query * self.scale
        limit = self.window if window is None else window
        if table is not None:
            query, key = rotate(query, table), rotate(key, table)
        value = _heads(self.value(x), "kv_heads")
        if cache is None:
            mixed = attend_as(self.config, query, key, value, limit, segment_ids)
        elif slot is not None and slot.is_empty:
            cache = _written(cache, key, value, start, slot)
            if platform() == "gpu":  # else it gets cuDNN's layout, and is transposed afterwards
                cache = with_layout_constraint(cache, Layout(tuple(range(cache.keys.ndim))))
            # Decoding has the order of the text, and need not use the devices of the training.
            config = dataclasses.replace(self.config, attention="auto", seq_order="contiguous")
            padding = None if first is None else segments_of_padding(first, 0, x.shape[1])
            mixed = attend_as(config, query, key, value, limit, padding)
        else:
            # Without the barrier, XLA's CPU compiler repeats the update for the slice, in a copy.
            cache = jax.lax.optimization_barrier(_written(cache, key, value, start, slot))
            own = cache if slot is None else jax.tree.map(lambda x: x[slot.layer], cache)
            own = jax.tree.map(lambda x: x.astype(query.dtype), own)
            softcap = self.config.attention_softcap
            mixed = _attend_grouped(query, own, start, limit, softcap, first)
        mixed = constrain(mixed, "batch", "heads", _POSITIONS, "head_dim").transpose(0, 2, 1, 3)
        return self.out(mixed), cache


def _written(
    cache: LayerCache, key: jax.Array, value: jax.Array, start: jax.Array | int, slot: Slot | None
) -> LayerCache:
    """The cache with these keys and values from position ``start`` on."""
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
