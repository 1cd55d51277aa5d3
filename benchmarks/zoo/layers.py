"""Layers that several models share. Each has a function for its weights, and one to apply them."""

from typing import Any

import jax
import jax.numpy as jnp

from benchmarks.zoo.model import Pin, Weight, stacked, vector, weight
from jdml._typing import PyTree


def cross_entropy(logits: jax.Array, labels: jax.Array) -> jax.Array:
    picked = jnp.take_along_axis(logits, labels[..., None], axis=-1)[..., 0]
    return jnp.mean(jax.nn.logsumexp(logits, axis=-1) - picked)


def norm(x: jax.Array, scale: jax.Array | float = 0.0) -> jax.Array:
    """RMSNorm with the scale ``1 + scale``."""
    return x * jax.lax.rsqrt(jnp.mean(x**2, -1, keepdims=True) + 1e-6) * (1 + scale)


def table_weights(rows: int, width: int) -> Weight:
    """An embedding table; by hand, ``model`` splits a vocabulary that eight devices divide."""
    return weight((rows, width), None if rows % 8 else "model", "fsdp", inputs=width)


def mlp_weights(width: int) -> PyTree:
    return {
        "up": weight((width, 4 * width), "fsdp", "model"),
        "bias": vector(4 * width, "model"),
        "down": weight((4 * width, width), "model", "fsdp"),
    }


def mlp(w: PyTree, x: jax.Array, pin: Pin) -> jax.Array:
    hidden = pin(pin(x, "fsdp") @ w["up"], "fsdp", ..., "model")
    return pin(jax.nn.gelu(hidden + w["bias"]) @ w["down"], "fsdp")


def attention_weights(width: int) -> PyTree:
    heads = max(width // 64, 4)
    inward = weight((width, heads, width // heads), "fsdp", "model", inputs=width)
    outward = weight((heads, width // heads, width), "model", None, "fsdp")
    return {"query": inward, "key": inward, "value": inward, "out": outward}


def attention(w: PyTree, x: jax.Array, context: jax.Array, pin: Pin, **masks: Any) -> jax.Array:
    def heads(name: str, x: jax.Array) -> jax.Array:
        return pin(jnp.tensordot(pin(x, "fsdp"), w[name], 1), "fsdp", None, "model")

    inputs = heads("query", x), heads("key", context), heads("value", context)
    attended = jax.nn.dot_product_attention(*inputs, **masks)
    return pin(jnp.tensordot(attended, w["out"], 2), "fsdp")


def block_weights(width: int) -> PyTree:
    return {"attention": attention_weights(width), "mlp": mlp_weights(width), "norm": vector(width)}


def block(w: PyTree, x: jax.Array, pin: Pin, **masks: Any) -> jax.Array:
    """A transformer's layer."""
    normed = norm(x, w["norm"])
    x += attention(w["attention"], normed, normed, pin, **masks)
    return x + mlp(w["mlp"], norm(x), pin)


def scanned_weights(width: int, num_layers: int) -> PyTree:
    return stacked(block_weights(width), num_layers)


def scanned(layers: PyTree, x: jax.Array, pin: Pin, **masks: Any) -> jax.Array:
    """A scan over a transformer's layers, each of which the backward pass recomputes."""

    @jax.checkpoint
    def layer(x: jax.Array, w: PyTree) -> tuple[jax.Array, None]:
        return pin(block(w, x, pin, **masks), "fsdp"), None

    return jax.lax.scan(layer, pin(x, "fsdp"), layers)[0]


def convolve(x: jax.Array, kernel: jax.Array, stride: int = 1) -> jax.Array:
    order = ("NHWC", "HWIO", "NHWC")
    return jax.lax.conv_general_dilated(x, kernel, (stride,) * 2, "SAME", dimension_numbers=order)
