"""The Trainer shards large optimizer state of any shape, with the results of plain Optax."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import average_params, mean_gradients
from tests.support.plans import step_of

pytestmark = pytest.mark.slow

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(16, 128)).astype(np.float32)
SHAPES = {"up": (128, 512), "down": (512, 128)}
WEIGHTS = {
    layer: {name: RANDOM.normal(0, 0.05, shape).astype("float32") for name, shape in SHAPES.items()}
    for layer in ("first", "second")
}


def loss_fn(weights, x):
    for layer in weights.values():
        x = x + jnp.tanh(x @ layer["up"]) @ layer["down"]
    return jnp.mean(x**2)


def init_statistics(weights):
    return jax.tree.map(lambda weight: [jnp.eye(size) for size in weight.shape], weights)


def precondition(gradients, state, params=None):
    state = jax.tree.map(lambda g, s: [s[0] + g @ g.T, s[1] + g.T @ g], gradients, state)
    return jax.tree.map(lambda g, s: -0.1 * s[0] @ g @ s[1], gradients, state), state


SHAMPOO = optax.GradientTransformation(init_statistics, precondition)
FLAT = optax.flatten(optax.sgd(0.1, momentum=0.9))


def make(tx, mesh, **options):
    return jdml.Trainer(WEIGHTS, loss_fn, tx, X, mesh=mesh, devices=jax.devices()[:4], **options)


def count_bytes(tree):
    return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree))


def assert_trains_like_optax(trainer, tx):
    @jax.jit
    def plain_step(weights, state):
        updates, state = tx.update(jax.grad(loss_fn)(weights, X), state, weights)
        return optax.apply_updates(weights, updates), state

    weights, state = WEIGHTS, tx.init(WEIGHTS)
    for _ in range(2):
        weights, state = plain_step(weights, state)
        trainer.step(X)
    # Sharded float32 sums have another order.
    for actual, expected in zip(*map(jax.tree.leaves, (trainer.model, weights)), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.parametrize(
    ("tx", "mesh", "options", "num_shards"),
    [
        (SHAMPOO, {"fsdp": 4}, {}, 4),
        (SHAMPOO, {"data": 4}, {"zero": 1}, 4),
        (SHAMPOO, {"stage": 2, "fsdp": 2}, {}, 4),
        (FLAT, {"fsdp": 2, "model": 2}, {}, 4),
        (SHAMPOO, {"data": 2, "fsdp": 2}, {"has_workers": True}, 2),
    ],
    ids=["fsdp", "zero", "pipeline", "flat", "workers"],
)
def test_a_device_holds_its_share(tx, mesh, options, num_shards):
    options = dict(options)
    method = mean_gradients("data") if options.pop("has_workers", False) else optax.identity()
    trainer = make(optax.chain(method, tx), mesh, **options)
    held = trainer.lower().compile().memory_analysis().argument_size_in_bytes
    state_bytes = count_bytes(jax.eval_shape(tx.init, WEIGHTS))
    weight_bytes = count_bytes(WEIGHTS) / (1 if "zero" in options else num_shards)
    # The rest is the batch, and the statistics of 128 × 128, which are too small to shard.
    assert held < 1.2 * (state_bytes / num_shards + weight_bytes)
    assert step_of(trainer, X).layout.state_bytes == pytest.approx(held, abs=X.nbytes)
    assert_trains_like_optax(trainer, tx)


def test_a_method_keeps_the_layout_of_its_state():
    tx = optax.chain(FLAT, average_params("data", every=2, outer=SHAMPOO))
    (path,) = step_of(make(tx, {"data": 2, "fsdp": 2}), X).program.function.layout.large_state_specs
    assert path == "0/0/trace"


def test_a_run_resumes_with_its_sharded_state(tmp_path, capsys):
    make(SHAMPOO, {"fsdp": 4}).fit([X], tmp_path / "stopped", 1)
    whole = make(SHAMPOO, {"fsdp": 4}).fit([X], tmp_path / "whole", 3)
    assert "state of any shape is sharded" in capsys.readouterr().out
    resumed = make(SHAMPOO, {"fsdp": 4}).fit([X], tmp_path / "stopped", 3)
    assert resumed.rows[-1]["loss"] == whole.rows[-1]["loss"]
