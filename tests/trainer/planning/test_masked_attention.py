"""A model with masks from the batch has fused attention in every kind of step."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.compiler.gradient_passes.accumulation.planner import AccumulationPlanner
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.rewrite import fuse_attention
from jdml.sharding import collectives
from tests.support.random_weights import normal
from tests.support.sharded import assert_trainer_split

LAYERS = [list(0.2 * np.asarray(normal(i, (4, 16, 4, 4)))) for i in range(2)]
BATCH = {
    "x": np.asarray(normal(9, (8, 12, 16))),
    "ids": np.random.default_rng(0).integers(3, size=(8, 12), dtype=np.int32),
}
BATCH["ids"][:4] += 1  # only some devices have queries that see no key


def loss_with(hide):
    def loss_fn(layers, batch):
        x, ids = batch["x"], batch["ids"][:, None, None]
        mask = jnp.tri(12, dtype=bool) & (ids != 0) & (ids.mT == ids)
        bias = layers[0][0][abs(np.arange(12)[:, None] - np.arange(12)), :, 0].T
        for *inward, outward in layers:
            q, k, v = (jnp.einsum("btw,whd->bthd", x, w) for w in inward)
            weights = jax.nn.softmax(hide(jnp.einsum("bthd,bshd->bhts", q, k), mask, bias))
            x += jnp.einsum("bthd,whd->btw", jnp.einsum("bhts,bshd->bthd", weights, v), outward)
        return jnp.mean(x**2)

    return loss_fn


LOSSES = {
    "selected": loss_with(lambda x, mask, _: jnp.where(mask, x, -1e9)),
    "added": loss_with(lambda x, mask, _: x + (1 - mask) * -1e30),
    "biased": loss_with(lambda x, mask, bias: jnp.tanh(x) + (bias + (1 - mask) * -1e30)),
}
STEPS = {
    "seq": {"mesh": {"data": 2, "seq": 2, "model": 2}, "remat": "full", "accumulate": 2},
    "stages": {"mesh": {"stage": 2, "fsdp": 2}},
    "weights": {"mesh": {"fsdp": 2, "model": 2}, "accumulate": 2, "memory": math.inf},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "step"),
    [("added", "seq"), ("selected", "stages"), ("biased", "seq"), ("biased", "weights")],
)
def test_a_step_is_that_of_one_device(name, step, monkeypatch, small_weights_sharded):
    monkeypatch.setattr("jdml.compiler.planning.attention.MIN_LENGTH", 0)
    monkeypatch.setattr("jdml.compiler.step_plan.StepPlan.may_store_scores", False)
    workers = [mean_gradients("data")] if step == "seq" else []
    optimizer, quiet = optax.chain(*workers, optax.sgd(1.0)), Console(quiet=True)
    trainer = jdml.Trainer(LAYERS, LOSSES[name], optimizer, BATCH, console=quiet, **STEPS[step])
    assert "jdml_kernel" in trainer.lower().as_text(debug_info=True)
    loss, gradients = jax.jit(jax.value_and_grad(LOSSES[name]))(LAYERS, BATCH)
    np.testing.assert_allclose(trainer.step(BATCH)["loss"], loss, rtol=1e-5)
    # Some tens of roundings of float32 numbers below 1.
    np.testing.assert_allclose(trainer.model, np.subtract(LAYERS, gradients), atol=3e-6)
    assert_trainer_split(trainer)


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_accumulation_stays_exact_in_one_pass(name):
    fused = fuse_attention(
        lambda layers, state, batch, key: (LOSSES[name](layers, batch), ({}, state))
    )
    cut = AccumulationPlanner(fused, LAYERS, {}, BATCH, 0).report(2)
    assert (cut.is_exact, cut.passes) == (True, 1)


@pytest.mark.slow
def test_devices_reduce_the_table_of_a_bias_and_not_the_bias():
    def loss_fn(table, x):
        bias = table[:, (jnp.arange(512)[:, None] - jnp.arange(512)) % 8]
        return jax.nn.dot_product_attention(x, x, x, bias).mean()

    step = jdml.jit(
        jdml.grad(loss_fn), {"data": 2}, memory=math.inf, accumulate=2, sample_dims={"x": 0}
    )
    lowered = step.lower(jnp.ones((2, 8)), jnp.ones((4, 512, 2, 8)))
    assert "jdml_kernel" in lowered.as_text(debug_info=True)
    assert 0 < total_bytes(collectives(lowered.compile(), step.mesh)) <= 2 * 8 * 4
