"""Llama, GPT-2, a vision transformer and CLIP as a textbook writes them in NNX, without jdml."""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import nnx

Form = Literal["loop", "scan", "checkpoints"]
"""How the layers are called: in a Python loop, in a scan, or in a loop with ``jax.checkpoint``."""


class Stack(nnx.Module):
    def __init__(
        self, make_layer: Callable[[nnx.Rngs], nnx.Module], depth: int, form: Form, rngs: nnx.Rngs
    ) -> None:
        self.form = form
        if form == "scan":
            keys = jax.random.split(rngs(), depth)
            self.layers: Any = nnx.vmap(lambda key: make_layer(nnx.Rngs(key)))(keys)
        else:
            self.layers = nnx.List([make_layer(rngs) for _ in range(depth)])

    def __call__(self, x: jax.Array, *shared: Any) -> jax.Array:
        return self.fold(lambda x, layer: layer(x, *shared), x)

    def fold(self, call: Callable[[jax.Array, Any], jax.Array], x: jax.Array) -> jax.Array:
        if self.form == "scan":
            return jax.lax.scan(lambda x, layer: (call(x, layer), None), x, self.layers)[0]
        for layer in self.layers:
            x = (jax.checkpoint(call) if self.form == "checkpoints" else call)(x, layer)
        return x


class LlamaShape(NamedTuple):
    """By default that of Llama 3 8B."""

    width: int = 4096
    hidden: int = 14336
    num_heads: int = 32
    num_kv_heads: int = 8
    vocabulary: int = 128256
    dtype: Any = jnp.bfloat16


def with_positions(x: jax.Array) -> jax.Array:
    """Rotary embeddings of ``[batch, positions, heads, head_dim]``."""
    half = x.shape[-1] // 2
    angles = jnp.arange(x.shape[1])[:, None, None] * 500_000.0 ** (-jnp.arange(half) / half)
    cos, sin = jnp.cos(angles), jnp.sin(angles)
    first, second = x[..., :half], x[..., half:]
    rotated = first * cos - second * sin, second * cos + first * sin
    return jnp.concatenate(rotated, axis=-1).astype(x.dtype)


class LlamaLayer(nnx.Module):
    def __init__(self, shape: LlamaShape, rngs: nnx.Rngs) -> None:
        def linear(inputs: int, outputs: int) -> nnx.Linear:
            return nnx.Linear(inputs, outputs, use_bias=False, dtype=shape.dtype, rngs=rngs)

        self.head_dim = shape.width // shape.num_heads
        self.group = shape.num_heads // shape.num_kv_heads
        self.attention_norm = nnx.RMSNorm(shape.width, dtype=shape.dtype, rngs=rngs)
        self.query = linear(shape.width, shape.width)
        self.key = linear(shape.width, shape.width // self.group)
        self.value = linear(shape.width, shape.width // self.group)
        self.out = linear(shape.width, shape.width)
        self.mlp_norm = nnx.RMSNorm(shape.width, dtype=shape.dtype, rngs=rngs)
        self.gate = linear(shape.width, shape.hidden)
        self.up = linear(shape.width, shape.hidden)
        self.down = linear(shape.hidden, shape.width)

    def __call__(self, x: jax.Array, is_token: jax.Array | None = None) -> jax.Array:
        normed, heads = self.attention_norm(x), (*x.shape[:2], -1, self.head_dim)
        query = with_positions(self.query(normed).reshape(heads))
        key = jnp.repeat(with_positions(self.key(normed).reshape(heads)), self.group, axis=2)
        value = jnp.repeat(self.value(normed).reshape(heads), self.group, axis=2)
        mask = jnp.tril(jnp.ones((1, 1, x.shape[1], x.shape[1]), bool))
        if is_token is not None:
            mask &= is_token[:, None, None, :]
        x = x + self.out(nnx.dot_product_attention(query, key, value, mask=mask).reshape(x.shape))
        normed = self.mlp_norm(x)
        return x + self.down(nnx.silu(self.gate(normed)) * self.up(normed))


class Llama(nnx.Module):
    def __init__(self, depth: int, form: Form, shape: LlamaShape | None = None) -> None:
        shape, rngs = shape or LlamaShape(), nnx.Rngs(0)
        common = {"dtype": shape.dtype, "rngs": rngs}
        self.embed = nnx.Embed(shape.vocabulary, shape.width, **common)
        self.layers = Stack(lambda rngs: LlamaLayer(shape, rngs), depth, form, rngs)
        self.norm = nnx.RMSNorm(shape.width, **common)
        self.head = nnx.Linear(shape.width, shape.vocabulary, use_bias=False, **common)

    def __call__(self, tokens: jax.Array, is_token: jax.Array | None = None) -> jax.Array:
        return self.head(self.norm(self.layers(self.embed(tokens), is_token)))


class EncoderLayer(nnx.Module):
    def __init__(
        self,
        width: int,
        rngs: nnx.Rngs,
        dtype: Any = jnp.bfloat16,
        is_causal: bool = False,
        head_dim: int = 64,
    ) -> None:
        self.is_causal = is_causal
        common: dict[str, Any] = {"dtype": dtype, "rngs": rngs}
        self.attention_norm = nnx.LayerNorm(width, **common)
        self.attention = nnx.MultiHeadAttention(width // head_dim, width, decode=False, **common)
        self.mlp_norm = nnx.LayerNorm(width, **common)
        self.up = nnx.Linear(width, 4 * width, **common)
        self.down = nnx.Linear(4 * width, width, **common)

    def __call__(self, x: jax.Array) -> jax.Array:
        mask = jnp.tril(jnp.ones((1, 1, x.shape[1], x.shape[1]), bool)) if self.is_causal else None
        x = x + self.attention(self.attention_norm(x), mask=mask)
        return x + self.down(nnx.gelu(self.up(self.mlp_norm(x))))


class VisionTransformer(nnx.Module):
    """With 24 layers it is ViT-L/16, for images of 224 × 224 pixels."""

    def __init__(self, depth: int, form: Form, width: int = 1024, outputs: int = 1000) -> None:
        rngs = nnx.Rngs(0)
        common: dict[str, Any] = {"dtype": jnp.bfloat16, "rngs": rngs}
        self.patches = nnx.Conv(3, width, (16, 16), strides=16, **common)
        self.positions = nnx.Param(jnp.zeros((14 * 14, width)))
        self.layers = Stack(lambda rngs: EncoderLayer(width, rngs), depth, form, rngs)
        self.norm = nnx.LayerNorm(width, **common)
        self.head = nnx.Linear(width, outputs, **common)

    def __call__(self, images: jax.Array) -> jax.Array:
        x = self.patches(images)
        x = x.reshape(len(x), -1, x.shape[-1]) + self.positions[...].astype(x.dtype)
        return self.head(self.norm(self.layers(x)).mean(axis=1))


class Gpt2(nnx.Module):
    """With 12 layers it is the smallest GPT-2, without dropout."""

    def __init__(self, depth: int, form: Form, width: int = 768, dtype: Any = jnp.float32) -> None:
        rngs = nnx.Rngs(0)
        self.embed = nnx.Embed(50257, width, dtype=dtype, rngs=rngs)
        self.positions = nnx.Param(jnp.zeros((1024, width)))
        self.layers = Stack(lambda rngs: EncoderLayer(width, rngs, dtype, True), depth, form, rngs)
        self.norm = nnx.LayerNorm(width, dtype=dtype, rngs=rngs)

    def features(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens)
        return self.norm(self.layers(x + self.positions[: x.shape[1]].astype(x.dtype)))

    def __call__(self, tokens: jax.Array) -> jax.Array:
        return self.embed.attend(self.features(tokens))


class Clip(nnx.Module):
    """With 12 layers its towers have the sizes of CLIP with ViT-B/16."""

    def __init__(self, depth: int, form: Form) -> None:
        self.images = VisionTransformer(depth, form, width=768, outputs=512)
        self.texts = Gpt2(depth, form, width=512, dtype=jnp.bfloat16)
        self.head = nnx.Linear(512, 512, rngs=nnx.Rngs(1))
        self.log_scale = nnx.Param(jnp.log(1 / 0.07))

    def __call__(self, images: jax.Array, texts: jax.Array) -> jax.Array:
        at_end = self.texts.features(texts)[jnp.arange(len(texts)), texts.argmax(axis=1)]
        pair = self.images(images / 255).astype(jnp.float32), self.head(at_end)
        left, right = (x / jnp.linalg.norm(x, axis=1, keepdims=True) for x in pair)
        return jnp.exp(self.log_scale[...]) * left @ right.T


def contrastive(model: Clip, batch: dict[str, Any]) -> jax.Array:
    scores = model(batch["images"], batch["texts"])
    entropy, labels = optax.softmax_cross_entropy_with_integer_labels, jnp.arange(len(scores))
    return (entropy(scores, labels) + entropy(scores.T, labels)).mean() / 2


def cross_entropy(model: Callable[[jax.Array], jax.Array], batch: dict[str, Any]) -> jax.Array:
    logits = model(batch["inputs"]).astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).mean()


def masked_mean(logits: jax.Array, batch: dict[str, Any]) -> jax.Array:
    entropy = optax.softmax_cross_entropy_with_integer_labels
    losses = entropy(logits.astype(jnp.float32), batch["targets"])
    return (losses * batch["mask"]).sum() / batch["mask"].sum()


def padded_cross_entropy(model: Llama, batch: dict[str, Any]) -> jax.Array:
    return masked_mean(model(batch["inputs"], batch["mask"]), batch)
