"""GPT-3 with the sizes of Pax's configurations, in bfloat16 and without dropout."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from benchmarks.memory.models import EncoderLayer, Form, Stack

LENGTH = 2048


class GptShape(NamedTuple):
    depth: int
    width: int
    head_dim: int
    vocabulary: int
    form: Form


class Gpt(nnx.Module):
    def __init__(self, shape: GptShape) -> None:
        def make_layer(rngs: nnx.Rngs) -> EncoderLayer:
            return EncoderLayer(shape.width, rngs, is_causal=True, head_dim=shape.head_dim)

        rngs = nnx.Rngs(0)
        self.embed = nnx.Embed(shape.vocabulary, shape.width, dtype=jnp.bfloat16, rngs=rngs)
        self.positions = nnx.Param(jnp.zeros((LENGTH, shape.width)))
        self.layers = Stack(make_layer, shape.depth, shape.form, rngs)
        self.norm = nnx.LayerNorm(shape.width, dtype=jnp.bfloat16, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens) + self.positions[...].astype(jnp.bfloat16)
        return self.embed.attend(self.norm(self.layers(x)))
