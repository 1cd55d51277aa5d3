"""Models whose scores cannot be fused, and outweigh all else together with their logits.

``python -m benchmarks.zoo --models benchmarks.zoo.huge:capped`` compiles one.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from benchmarks.zoo import layers
from benchmarks.zoo.layers import cross_entropy, norm
from benchmarks.zoo.model import Data, Model, Pin, assemble, weight
from jdml._typing import PyTree

_BUCKETS, _KEPT = 32, 0.9


def capped(large: bool = False, samples: int = 8) -> Model:
    """Capped scores and capped logits of a large tied vocabulary, as in Gemma 2."""
    width, length, vocabulary = (2560, 8192, 262144) if large else (16, 256, 1024)
    weights = {
        "embed": layers.table_weights(vocabulary, width),
        "layers": [layers.block_weights(width)] * 2,
    }

    def weigh(scores: jax.Array) -> jax.Array:
        is_seen = jnp.tri(length, dtype=bool)
        return jax.nn.softmax(jnp.where(is_seen, 50 * jnp.tanh(scores / 50), -1e30))

    def loss(w: PyTree, tokens: jax.Array, pin: Pin) -> jax.Array:
        x = pin(w["embed"][tokens], "fsdp")
        for one in w["layers"]:
            x = _layer(one, x, weigh, pin)
        logits = 30 * jnp.tanh(pin(norm(x) @ w["embed"].T, "fsdp", None, "model") / 30)
        return cross_entropy(logits[:, :-1], tokens[:, 1:])

    return assemble(loss, weights, Data((samples, length), vocabulary), large)


def biased(large: bool = False, samples: int = 8) -> Model:
    """An encoder's layer whose scores get a learned bias by distance, and dropout, as in T5."""
    width, length = (2048, 4096) if large else (16, 256)
    layer: Any = layers.block_weights(width)
    heads = layer["attention"]["out"].shape[0]
    weights = {"layer": layer, "bias": weight((_BUCKETS, heads), None, "model")}

    def loss(key: jax.Array, w: PyTree, x: jax.Array, pin: Pin) -> jax.Array:
        def weigh(scores: jax.Array) -> jax.Array:
            distances = jnp.arange(length)[:, None] - jnp.arange(length)
            bias = w["bias"][jnp.clip(distances + _BUCKETS // 2, 0, _BUCKETS - 1)]
            shares = jax.nn.softmax(scores + bias.transpose(2, 0, 1))
            return jnp.where(jax.random.bernoulli(key, _KEPT, shares.shape), shares / _KEPT, 0)

        return jnp.mean(_layer(w["layer"], x, weigh, pin) ** 2)

    def with_key(key: Any) -> Any:
        data = Data((samples, length, width))
        return assemble(functools.partial(loss, key), weights, data, large)

    return with_key(None)._replace(
        loss_fn=lambda w, x, key: with_key(key).loss_fn(w, x, key),
        loss_by_hand=lambda w, x, key: with_key(key).loss_by_hand(w, x, key),
    )


def _layer(w: PyTree, x: jax.Array, weigh: Callable[..., jax.Array], pin: Pin) -> jax.Array:
    """A transformer's layer, in which ``weigh`` turns scores into the weights of the values."""
    normed, own = norm(x, w["norm"]), w["attention"]
    query, key, value = (
        pin(jnp.tensordot(normed, own[name], 1), "fsdp", None, "model")
        for name in ("query", "key", "value")
    )
    scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) * query.shape[-1] ** -0.5
    attended = jnp.einsum("bhqk,bkhd->bqhd", weigh(scores), value)
    x += pin(jnp.tensordot(attended, own["out"], 2), "fsdp")
    return x + layers.mlp(w["mlp"], norm(x), pin)
