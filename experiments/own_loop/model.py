"""A small decoder and its data, in plain Flax without any sharding; both scripts use them."""

import argparse
import inspect

import jax
import numpy as np
from flax import nnx

WIDTH, NUM_HEADS, NUM_LAYERS = 256, 4, 2
BATCH_SIZE, LENGTH = 8, 32

TEXT = np.frombuffer(inspect.getsource(argparse).encode(), np.uint8)
"""The bytes of a module of Python's standard library, so that nothing is downloaded."""


def get_batch(step: int) -> np.ndarray:
    """Random windows of the text, which depend only on the step."""
    starts = np.random.default_rng(step).integers(len(TEXT) - LENGTH, size=(BATCH_SIZE, 1))
    return TEXT[starts + np.arange(LENGTH + 1)].astype(np.int32)


class Layer(nnx.Module):
    """Causal attention and an MLP, each after a norm."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.attention_norm = nnx.LayerNorm(WIDTH, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(NUM_HEADS, WIDTH, decode=False, rngs=rngs)
        self.mlp_norm = nnx.LayerNorm(WIDTH, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x += self.attention(self.attention_norm(x), mask=nnx.make_causal_mask(x[..., 0]))
        return x + self.dropout(self.down(nnx.gelu(self.up(self.mlp_norm(x)))))


class Decoder(nnx.Module):
    """Predicts the next byte."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.embed = nnx.Embed(256, WIDTH, rngs=rngs)
        self.positions = nnx.Embed(LENGTH, WIDTH, rngs=rngs)
        self.layers = nnx.List([Layer(rngs) for _ in range(NUM_LAYERS)])
        self.norm = nnx.LayerNorm(WIDTH, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens) + self.positions.embedding[...]
        for layer in self.layers:
            x = layer(x)
        return self.embed.attend(self.norm(x))
