"""Qwen3-30B-A3B, a dropless mixture of experts, as a textbook writes it in NNX, without jdml.

Reference: Yang et al., "Qwen3 Technical Report", 2025.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from benchmarks.memory.models import Stack, with_positions

BALANCE_WEIGHT = 1e-3


class QwenShape(NamedTuple):
    """By default that of Qwen3-30B-A3B, which has 48 layers. ``hidden`` is an expert's width."""

    width: int = 2048
    hidden: int = 768
    num_experts: int = 128
    experts_per_token: int = 8
    num_heads: int = 32
    num_kv_heads: int = 4
    head_dim: int = 128
    vocabulary: int = 151936
    dtype: Any = jnp.bfloat16


class Mixture(nnx.Module):
    def __init__(self, shape: QwenShape, rngs: nnx.Rngs) -> None:
        def kernels(inputs: int, outputs: int) -> nnx.Param[jax.Array]:
            return nnx.Param(rngs.normal((shape.num_experts, inputs, outputs)) * inputs**-0.5)

        self.k = shape.experts_per_token
        self.router = nnx.Linear(
            shape.width, shape.num_experts, use_bias=False, dtype=shape.dtype, rngs=rngs
        )
        self.gate = kernels(shape.width, shape.hidden)
        self.up = kernels(shape.width, shape.hidden)
        self.down = kernels(shape.hidden, shape.width)

    def __call__(self, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns the output, and the load-balancing loss of the whole batch."""
        tokens = x.reshape(-1, x.shape[-1])
        probabilities = jax.nn.softmax(self.router(tokens).astype(jnp.float32))
        gates, chosen = jax.lax.top_k(probabilities, self.k)
        gates /= gates.sum(axis=1, keepdims=True)
        order = jnp.argsort(chosen.ravel())
        sizes = jnp.bincount(chosen.ravel(), length=probabilities.shape[1])

        def matmul(rows: jax.Array, kernels: nnx.Param[jax.Array]) -> jax.Array:
            return jax.lax.ragged_dot(rows, kernels[...].astype(x.dtype), sizes)

        rows = tokens[order // self.k]
        rows = matmul(nnx.silu(matmul(rows, self.gate)) * matmul(rows, self.up), self.down)
        rows = rows[jnp.argsort(order)].reshape(len(tokens), self.k, -1)
        outputs = (rows * gates[..., None].astype(x.dtype)).sum(axis=1)
        balance = len(sizes) * jnp.sum(sizes / chosen.size * probabilities.mean(axis=0))
        return outputs.reshape(x.shape), balance


class QwenLayer(nnx.Module):
    def __init__(self, shape: QwenShape, rngs: nnx.Rngs) -> None:
        def linear(inputs: int, outputs: int) -> nnx.Linear:
            return nnx.Linear(inputs, outputs, use_bias=False, dtype=shape.dtype, rngs=rngs)

        def norm(width: int) -> nnx.RMSNorm:
            return nnx.RMSNorm(width, dtype=shape.dtype, rngs=rngs)

        self.head_dim, self.group = shape.head_dim, shape.num_heads // shape.num_kv_heads
        self.attention_norm, self.mlp_norm = norm(shape.width), norm(shape.width)
        self.query_norm, self.key_norm = norm(shape.head_dim), norm(shape.head_dim)
        self.query = linear(shape.width, shape.num_heads * shape.head_dim)
        self.key = linear(shape.width, shape.num_kv_heads * shape.head_dim)
        self.value = linear(shape.width, shape.num_kv_heads * shape.head_dim)
        self.out = linear(shape.num_heads * shape.head_dim, shape.width)
        self.mixture = Mixture(shape, rngs)

    def __call__(self, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        normed, heads = self.attention_norm(x), (*x.shape[:2], -1, self.head_dim)
        query = with_positions(self.query_norm(self.query(normed).reshape(heads)))
        key = with_positions(self.key_norm(self.key(normed).reshape(heads)))
        value = self.value(normed).reshape(heads)
        key, value = (jnp.repeat(y, self.group, axis=2) for y in (key, value))
        mask = jnp.tril(jnp.ones((1, 1, x.shape[1], x.shape[1]), bool))
        attended = nnx.dot_product_attention(query, key, value, mask=mask)
        x = x + self.out(attended.reshape(*x.shape[:2], -1))
        outputs, balance = self.mixture(self.mlp_norm(x))
        return x + outputs, balance


class Qwen(nnx.Module):
    def __init__(self, depth: int = 48, shape: QwenShape | None = None) -> None:
        shape, rngs = shape or QwenShape(), nnx.Rngs(0)
        common = {"dtype": shape.dtype, "rngs": rngs}
        self.embed = nnx.Embed(shape.vocabulary, shape.width, **common)
        self.layers = Stack(lambda rngs: QwenLayer(shape, rngs), depth, "scan", rngs).layers
        self.norm = nnx.RMSNorm(shape.width, **common)
        self.head = nnx.Linear(shape.width, shape.vocabulary, use_bias=False, **common)

    def __call__(self, tokens: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns the logits, and the load-balancing loss of each layer."""
        x, balances = jax.lax.scan(lambda x, layer: layer(x), self.embed(tokens), self.layers)
        return self.head(self.norm(x)), balances


def balanced_cross_entropy(model: Qwen, batch: dict[str, Any]) -> jax.Array:
    logits, balances = model(batch["inputs"])
    entropy = optax.softmax_cross_entropy_with_integer_labels
    losses = entropy(logits.astype(jnp.float32), batch["targets"])
    return losses.mean() + BALANCE_WEIGHT * balances.mean()
