"""A small transformer, and a ``Trainer`` of it whose step is lowered for TPUs."""

import jax
from flax import nnx
from rich.console import Console

import jdml
from tests.tpu.lowering import kernels

WIDTH, LAYERS, SEQ = 256, 2, 1280
BATCH = jax.ShapeDtypeStruct((8, SEQ, WIDTH), "bfloat16")


class Block(nnx.Module):
    def __init__(self, rngs):
        self.attention = nnx.MultiHeadAttention(2, WIDTH, decode=False, dtype="bfloat16", rngs=rngs)
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, dtype="bfloat16", rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, dtype="bfloat16", rngs=rngs)

    def __call__(self, x):
        x += self.attention(x)
        return x + self.down(nnx.gelu(self.up(x)))


def create_model():
    rngs = nnx.Rngs(0)
    return nnx.Sequential(*(Block(rngs) for _ in range(LAYERS)))


def loss_fn(model, x):
    return (model(x).astype("float32") ** 2).mean()


def lower(optimizer, **options):
    quiet = Console(quiet=True)
    return jdml.Trainer(create_model, loss_fn, optimizer, BATCH, console=quiet, **options).lower()


def assert_rewritten(lowered, expected_kernels):
    # Layers may share a kernel in the text, so a layer that falls back is known by its scores.
    assert set(kernels(lowered)) == set(expected_kernels)
    text = lowered.as_text(debug_info=True)
    assert f"x{SEQ}x{SEQ}x" not in text
    assert "rematted_computation" in text
