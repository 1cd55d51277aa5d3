"""A mixture with ``jax.lax.ragged_dot`` trains as in a plain loop, with grouped matmuls."""

import functools
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients
from jdml.models.experts import batched
from jdml.rewrite import group_ragged_dots
from jdml.sharding.programs.flops import program_flops
from tests.support.sharded import assert_trainer_split

pytestmark = pytest.mark.usefixtures("small_weights_sharded")

EXPERTS, WIDTH, HIDDEN = 8, 16, 64
SHAPES = {
    "router": (WIDTH, EXPERTS),
    "up": (EXPERTS, WIDTH, HIDDEN),
    "down": (EXPERTS, HIDDEN, WIDTH),
}
_random = np.random.default_rng(0)
LAYERS = [{k: np.float32(_random.normal(0, 0.2, x)) for k, x in SHAPES.items()} for _ in range(2)]
X = np.float32(_random.normal(size=(16, 32, WIDTH)))
SGD = optax.sgd(1.0)
WORKERS = optax.chain(mean_gradients("data"), SGD)


def outputs(layers, x):
    for w in layers:
        tokens = x.reshape(-1, WIDTH)
        gates = jax.nn.softmax(jnp.matmul(tokens, w["router"], precision="highest"))
        order = jnp.argsort(gates.argmax(1))
        # The last expert's tokens lie beyond the groups.
        sizes = jnp.bincount(gates.argmax(1), length=EXPERTS).at[-1].set(0)
        hidden = jnp.tanh(jax.lax.ragged_dot(tokens[order], w["up"], sizes))
        rows = jax.lax.ragged_dot(hidden, w["down"], sizes)[jnp.argsort(order)]
        x += (rows * gates.max(1, keepdims=True)).reshape(x.shape)
    return x


def loss_fn(layers, x):
    return jnp.mean(outputs(layers, x) ** 2)


@pytest.fixture
def as_on_gpus(monkeypatch):
    def rewrite(function, device):
        return group_ragged_dots(function, device=types.SimpleNamespace(platform="gpu"))

    for module in ("task.ragged", "compilation.rewrites"):
        monkeypatch.setattr(f"jdml.trainer.{module}.group_ragged_dots", rewrite)
    monkeypatch.setattr(batched, "FEW_ROWS", 2)


@functools.cache
def plain_step(depth):
    return jax.jit(jax.value_and_grad(loss_fn))(LAYERS[:depth], X)


def stepped(depth, optimizer, tolerance=1e-4, **options):
    """A Trainer whose first step equals the plain one, except for the order of sums."""
    trainer = jdml.Trainer(LAYERS[:depth], loss_fn, optimizer, X, **options)
    loss, gradients = plain_step(depth)
    np.testing.assert_allclose(trainer.step(X)["loss"], loss, rtol=tolerance)
    for old, new, wanted in zip(
        *map(jax.tree.leaves, (LAYERS[:depth], trainer.model, gradients)), strict=True
    ):
        np.testing.assert_allclose(old - new, wanted, atol=tolerance * np.abs(wanted).max())
    assert_trainer_split(trainer)
    return trainer


@pytest.mark.slow
@pytest.mark.usefixtures("as_on_gpus")
def test_each_device_multiplies_its_own_rows_and_so_do_predictions(monkeypatch):
    trainer = stepped(1, WORKERS, mesh={"data": 2, "fsdp": 2, "model": 2})
    assert "grouped matmuls replace the ragged_dot at " in str(trainer.explain())
    needed = 3 * 2 * len(X) * X.shape[1] * (2 * WIDTH * HIDDEN + WIDTH * EXPERTS)
    assert 8 * program_flops(trainer.lower().compile()) < 2 * needed

    wanted, blocks = jax.jit(outputs)(jax.device_get(trainer.model), X), []
    monkeypatch.setattr(
        batched, "blocks_of", lambda *x, f=batched.blocks_of: blocks.append(x) or f(*x)
    )
    np.testing.assert_allclose(trainer.predict(X, outputs), wanted, atol=1e-5)
    assert blocks


@pytest.mark.slow
def test_with_precision_micro_batches_and_recomputation():
    options = {"precision": "bfloat16", "accumulate": 2, "remat": "dots"}
    stepped(1, SGD, tolerance=0.02, mesh={"fsdp": 2}, **options)  # bfloat16 has 8 bits


@pytest.mark.slow
@pytest.mark.usefixtures("as_on_gpus")
def test_in_a_pipeline():
    stepped(2, SGD, mesh={"stage": 2, "fsdp": 2}, micro_batches=2)


@pytest.mark.slow
def test_a_line_says_what_stays_dense():
    def quantized(w, x):
        sizes = jnp.full(EXPERTS, 2)
        rows = jax.lax.ragged_dot(x[:, 0].astype("int8"), w["up"].astype("int8"), sizes)
        return jnp.mean(rows * w["down"][0, :, 0])

    lines = jdml.Trainer(LAYERS[0], quantized, SGD, X, mesh={"data": 1}).explain().lines
    assert any(x.endswith("with all 8 kernels, because it has the dtype int8") for x in lines)
