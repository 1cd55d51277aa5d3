"""Samplers for one device, each with the shapes of its float32 weights and its other arguments."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree

Weights = dict[str, Any]
Cache = tuple[jax.Array, jax.Array]


class Program(NamedTuple):
    """A step ``function(weights, *arguments)``, which donates the arguments at ``donated``."""

    function: Callable[..., Any]
    weights: Weights
    arguments: tuple[PyTree, ...]
    donated: tuple[int, ...] = ()


def floats(*shape: int) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(shape, jnp.float32)


def integers(*shape: int) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(shape, jnp.int32)


def matmul(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Multiplies in the dtype of the kernel, so that 16-bit weights give mixed precision."""
    return (x.astype(kernel.dtype) @ kernel).astype(jnp.float32)


def rms_norm(x: jax.Array, scale: jax.Array) -> jax.Array:
    return x * jax.lax.rsqrt((x**2).mean(-1, keepdims=True) + 1e-5) * scale


@dataclasses.dataclass(frozen=True)
class Llama:
    """A decoder with scanned layers and a stacked KV cache; by default Llama 3 8B."""

    num_layers: int = 32
    width: int = 4096
    hidden: int = 14336
    num_heads: int = 32
    num_kv_heads: int = 8
    head_size: int = 128
    vocabulary: int = 128256
    cache_dtype: str = "bfloat16"

    def shapes(self) -> Weights:
        stacked = functools.partial(floats, self.num_layers)
        layers = {
            "attention_norm": stacked(self.width),
            "query": stacked(self.width, self.num_heads * self.head_size),
            "key": stacked(self.width, self.num_kv_heads * self.head_size),
            "value": stacked(self.width, self.num_kv_heads * self.head_size),
            "output": stacked(self.num_heads * self.head_size, self.width),
            "mlp_norm": stacked(self.width),
            "gate": stacked(self.width, self.hidden),
            "up": stacked(self.width, self.hidden),
            "down": stacked(self.hidden, self.width),
        }
        return {
            "embedding": floats(self.vocabulary, self.width),
            "layers": layers,
            "norm": floats(self.width),
            "head": floats(self.width, self.vocabulary),
        }

    def empty_cache(self, batch_size: int, length: int) -> Cache:
        shape = self.num_layers, batch_size, length, self.num_kv_heads, self.head_size
        return jnp.zeros(shape, self.cache_dtype), jnp.zeros(shape, self.cache_dtype)

    def rotate(self, x: jax.Array, positions: jax.Array) -> jax.Array:
        frequencies = 5e5 ** (-jnp.arange(0, self.head_size, 2) / self.head_size)
        angles = positions[:, None, None] * frequencies
        first, second = jnp.split(x, 2, axis=-1)
        cos, sin = jnp.cos(angles), jnp.sin(angles)
        return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], -1)

    def next_token(
        self, weights: Weights, tokens: jax.Array, cache: Cache, start: jax.Array | int
    ) -> tuple[jax.Array, Cache]:
        """Returns the likeliest token after ``tokens``, which begin at the position ``start``."""
        positions = start + jnp.arange(tokens.shape[1])
        is_visible = jnp.arange(cache[0].shape[2]) <= positions[:, None]

        def layer(x: jax.Array, stacked: tuple[Weights, Cache]) -> tuple[jax.Array, Cache]:
            own, (keys, values) = stacked
            normed = rms_norm(x, own["attention_norm"])
            heads = (*x.shape[:2], -1, self.head_size)
            query = self.rotate(matmul(normed, own["query"]).reshape(heads), positions)
            key = self.rotate(matmul(normed, own["key"]).reshape(heads), positions)
            value = matmul(normed, own["value"]).reshape(heads)
            keys = jax.lax.dynamic_update_slice_in_dim(keys, key.astype(keys.dtype), start, 1)
            values = jax.lax.dynamic_update_slice_in_dim(values, value.astype(keys.dtype), start, 1)
            mixed = jax.nn.dot_product_attention(
                query.astype(keys.dtype), keys, values, mask=is_visible[None, None]
            )
            x += matmul(mixed.reshape(*x.shape[:2], -1), own["output"])
            normed = rms_norm(x, own["mlp_norm"])
            hidden = jax.nn.silu(matmul(normed, own["gate"])) * matmul(normed, own["up"])
            return x + matmul(hidden, own["down"]), (keys, values)

        x = weights["embedding"][tokens].astype(jnp.float32)
        x, cache = jax.lax.scan(layer, x, (weights["layers"], cache))
        logits = matmul(rms_norm(x[:, -1:], weights["norm"]), weights["head"])
        return logits.argmax(-1), cache

    def generate(self, weights: Weights, prompts: jax.Array, num_tokens: int) -> jax.Array:
        batch_size, length = prompts.shape

        def extend(carry: tuple[jax.Array, Cache], position: jax.Array) -> Any:
            return self.next_token(weights, *carry, position), carry[0][:, 0]

        first = self.next_token(
            weights, prompts, self.empty_cache(batch_size, length + num_tokens), 0
        )
        return jax.lax.scan(extend, first, length + jnp.arange(num_tokens))[1].T


def generate(
    model: Llama = Llama(),
    batch_size: int = 64,
    length: int = 512,
    num_tokens: int = 512,
) -> Program:
    """A prompt and a loop over the new tokens, in one step."""

    def generate(weights: Weights, prompts: jax.Array) -> jax.Array:
        return model.generate(weights, prompts, num_tokens)

    return Program(generate, model.shapes(), (integers(batch_size, length),))


def decode(model: Llama = Llama(), batch_size: int = 64, length: int = 1024) -> Program:
    """A step for each token, which carries a donated cache."""
    cache = jax.eval_shape(lambda: model.empty_cache(batch_size, length))
    arguments = integers(batch_size, 1), cache, integers()
    return Program(model.next_token, model.shapes(), arguments, donated=(2,))


def denoise(
    batch_size: int = 16,
    num_patches: int = 1024,
    num_layers: int = 28,
    width: int = 3072,
    num_steps: int = 50,
) -> Program:
    """Euler steps of a diffusion transformer with 3 billion weights, from noise that it draws."""
    stacked = functools.partial(floats, num_layers)
    layers = {
        "scale": stacked(width),
        "query": stacked(width, width),
        "key": stacked(width, width),
        "value": stacked(width, width),
        "output": stacked(width, width),
        "up": stacked(width, 4 * width),
        "down": stacked(4 * width, width),
    }
    shapes = {"in": floats(16, width), "class": floats(1000, width), "layers": layers}
    shapes["out"] = floats(width, 16)

    def layer(x: jax.Array, own: Weights) -> tuple[jax.Array, None]:
        normed = rms_norm(x, own["scale"])
        query, key, value = (
            matmul(normed, own[name]).reshape(*x.shape[:2], 24, -1).astype(own[name].dtype)
            for name in ("query", "key", "value")
        )
        mixed = jax.nn.dot_product_attention(query, key, value)
        x += matmul(mixed.reshape(x.shape), own["output"])
        hidden = jax.nn.gelu(matmul(rms_norm(x, own["scale"]), own["up"]))
        return x + matmul(hidden, own["down"]), None

    def denoise(weights: Weights, labels: jax.Array) -> jax.Array:
        def euler(latents: jax.Array, time: jax.Array) -> tuple[jax.Array, None]:
            x = matmul(latents, weights["in"]) + time * weights["class"][labels][:, None]
            x, _ = jax.lax.scan(layer, x, weights["layers"])
            return latents + matmul(x, weights["out"]) / num_steps, None

        noise = jax.random.normal(jax.random.key(0), (len(labels), num_patches, 16))
        return jax.lax.scan(euler, noise, jnp.linspace(1, 0, num_steps))[0]

    return Program(denoise, shapes, (integers(batch_size),))


def roll_out(num_environments: int = 8192, width: int = 2048, num_steps: int = 128) -> Program:
    """An MLP's policy acts in linear environments, and returns their trajectories."""
    shapes = {"in": floats(256, width), "out": floats(width, 256)}
    shapes["hidden"] = [floats(width, width) for _ in range(4)]

    def roll_out(weights: Weights, observations: jax.Array) -> jax.Array:
        def act(observations: jax.Array, key: jax.Array) -> tuple[jax.Array, jax.Array]:
            x = matmul(observations, weights["in"])
            for kernel in weights["hidden"]:
                x = matmul(jnp.tanh(x), kernel)
            actions = matmul(x, weights["out"]) + jax.random.normal(key, observations.shape)
            return 0.9 * observations + 0.1 * actions, actions

        return jax.lax.scan(act, observations, jax.random.split(jax.random.key(0), num_steps))[1]

    return Program(roll_out, shapes, (floats(num_environments, 256),))


PROGRAMS: dict[str, Callable[[], Program]] = {
    "generate": generate,
    "decode": decode,
    "denoise": denoise,
    "roll_out": roll_out,
}
