"""The Trainer fuses attention, says so, and keeps the untouched model's result."""

import io

import numpy as np
import optax
import pytest
from flax import linen, nnx
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.compiler.planning import attention
from tests.support.random_weights import normal
from tests.support.sharded import verify_split

BATCH = np.asarray(normal(0, (8, 17, 16)))


def with_algorithm(query, key, value, mask, **_):
    return linen.dot_product_attention(query, key, value, mask=mask, precision="F32_F32_F32")


class Model(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.causal = nnx.MultiHeadAttention(2, 16, decode=False, rngs=rngs)
        self.exact = nnx.MultiHeadAttention(
            2, 16, attention_fn=with_algorithm, decode=False, rngs=rngs
        )


def loss_fn(model, x):
    hidden = model.causal(x, mask=nnx.make_causal_mask(x[..., 0]))
    return ((model.exact(hidden, mask=x[:, None, None, :, 0] > -1) - x) ** 2).mean()


def make(optimizer=None, **options):
    console = Console(file=io.StringIO(), width=500)
    optimizer = optimizer or optax.sgd(0.1)
    trainer = jdml.Trainer(Model, loss_fn, optimizer, BATCH, console=console, **options)
    return trainer, console.file


def about_attention(trainer):
    return [line for line in trainer.explain().lines if line.startswith("the attention")]


@pytest.mark.slow
def test_it_says_what_it_fused_and_verifies_it(monkeypatch, small_weights_sharded):
    monkeypatch.setattr(attention, "MIN_LENGTH", 8)
    optimizer = optax.chain(mean_gradients("data"), optax.sgd(0.1))
    trainer, printed = make(optimizer, mesh={"data": 2, "fsdp": 2, "model": 2})
    assert "stablehlo.while" in trainer.lower().as_text()  # the loop over blocks
    fused, kept = about_attention(trainer)
    assert f"{fused}; fuse_attention=False turns this off" in printed.getvalue()
    assert "attention_fn=jdml.models.attention.flax_attention" in kept
    assert verify_split(trainer, BATCH, tolerance=1e-4)


@pytest.mark.quick("False-8-*")
@pytest.mark.parametrize(
    ("allowed", "min_length", "reason"), [(False, 8, "turned off"), (True, 18, "too short")]
)
def test_the_loss_stays_if_it_is_turned_off_or_would_not_pay(
    monkeypatch, allowed, min_length, reason
):
    monkeypatch.setattr(attention, "MIN_LENGTH", min_length)
    trainer, printed = make(mesh={"data": 2}, fuse_attention=allowed)
    assert "stablehlo.while" not in trainer.lower().as_text()
    assert "attention" not in printed.getvalue()
    assert reason in about_attention(trainer)[0]
