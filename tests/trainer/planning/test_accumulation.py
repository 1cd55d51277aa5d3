"""``accumulate="auto"`` makes any batch fit, and changes no result."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients
from jdml.compiler.costs.traced.activations import ActivationMemory
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.sharding.programs.memory import peak_bytes
from jdml.train.task import declaration
from tests.support.plans import identify, plan_of, step_of
from tests.support.sharded import assert_trainer_split
from tests.trainer.large_batch import (
    MEMORY,
    SGD,
    WEIGHTS,
    X,
    contrastive,
    make,
    masked_mean,
    normalizing,
)


def plain_loop(loss_fn, batches, weights=WEIGHTS):
    state, gradient = SGD.init(weights), jax.jit(jax.grad(loss_fn))
    for x in batches:
        updates, state = SGD.update(gradient(weights, x), state)
        weights = optax.apply_updates(weights, updates)
    return weights


def assert_close(found, expected):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), found, expected)


@pytest.mark.quick("masked_mean")
@pytest.mark.parametrize("loss_fn", [masked_mean, contrastive])
def test_a_batch_that_is_too_large_trains_as_on_one_large_device(loss_fn):
    trainer = make(loss_fn)
    trainer.step(X)
    assert_close(trainer.model, plain_loop(loss_fn, [X]))
    assert peak_bytes(trainer.lower().compile()) <= MEMORY
    assert_trainer_split(trainer)
    line = trainer.explain().lines[-1]
    assert "micro-batches are accumulated, with the result of the whole batch" in line
    has_second_pass = re.search(r"second forward pass.*large_batch.py:\d+", line)
    assert bool(has_second_pass) == (loss_fn is contrastive)


@pytest.mark.slow
def test_a_run_moves_between_a_small_device_and_many_and_takes_other_sizes(tmp_path):
    small = make(masked_mean, mesh={})
    large = make(masked_mean, memory=None, devices=None)
    batches = [X, X[::2], X[:21]]
    for trainer, batch in zip((small, large, small), batches, strict=True):
        trainer.restore(tmp_path, missing_ok=True)
        trainer.step(batch)
        trainer.save(tmp_path)
    assert_close(small.model, plain_loop(masked_mean, batches))
    assert [plan_of(x).has_chosen_micro_batches for x in (small, large)] == [True, False]


@pytest.mark.slow
def test_the_compiler_corrects_an_estimate_that_is_too_low(monkeypatch):
    right = ActivationMemory.shard_bytes
    monkeypatch.setattr(ActivationMemory, "shard_bytes", lambda *xs: 0.3 * right(*xs))
    assert peak_bytes(make(masked_mean, mesh={}).lower().compile()) <= MEMORY


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [None, {"data": 2}])
def test_micro_batches_that_would_change_the_result_are_not_chosen(mesh):
    with pytest.raises(ValueError, match=r"would change the result, because .*large_batch.py:"):
        make(normalizing, mesh=mesh, memory=3e5).lower()


@pytest.mark.slow
def test_a_batch_that_is_larger_than_the_example_gets_micro_batches_or_a_warning():
    trainer = jdml.Trainer(WEIGHTS, masked_mean, SGD, X[:2], mesh={}, memory=MEMORY, remat="none")
    trainer.step(X)
    assert_close(trainer.model, plain_loop(masked_mean, [X]))
    assert peak_bytes(step_of(trainer, X).program.lower().compile()) <= MEMORY
    with pytest.warns(UserWarning, match=r"another shape \(float32\[1, \d+, 4\]\) needs [\d.]+ MB"):
        trainer.step(X.reshape(1, -1, 4))


def normalized_head(weights, x):
    """With two positions, the head holds so much of the work that it counts as the model."""
    for w in weights[:2]:
        x = x + jnp.tanh(x @ w)
    normed = jax.nn.standardize(x.mean(1), 0)
    return jnp.mean((jnp.tanh(normed @ weights[2]) @ weights[3] - 1) ** 2)


SQUARES = list(np.random.default_rng(0).normal(0, 0.4, (4, 8, 8)).astype(np.float32))


def rows_of(length):
    return np.random.default_rng(length).normal(size=(64, length, 8)).astype(np.float32)


@pytest.mark.slow
def test_a_bucket_for_which_the_micro_batches_are_not_exact_gets_none():
    long, short = rows_of(256), rows_of(2)
    trainer = jdml.Trainer(SQUARES, normalized_head, optax.sgd(0.0), long, mesh={}, memory=8e5)
    for x in long, short:
        np.testing.assert_allclose(trainer.step(x)["loss"], normalized_head(SQUARES, x), rtol=1e-4)
    assert plan_of(trainer).has_chosen_micro_batches
    assert step_of(trainer, short).loss.plan.accumulate.value == 1


@pytest.mark.slow
def test_a_later_batch_is_not_refused_if_the_cost_model_errs_about_its_micro_batches(monkeypatch):
    monkeypatch.setattr(
        "jdml.compiler.costs.traced.costs.AccumulationPlanner.report", lambda *_: CutReport(True)
    )
    trainer = jdml.Trainer(WEIGHTS, normalizing, SGD, X[:2], mesh={}, memory=MEMORY, remat="none")
    with pytest.warns(UserWarning, match="Give the largest batch as the example"):
        np.testing.assert_allclose(trainer.step(X)["loss"], normalizing(WEIGHTS, X), rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("is_noticed", [True, False])
def test_a_kept_plan_gives_no_micro_batches_to_a_loss_that_they_change(
    is_noticed, tmp_path, monkeypatch
):
    def trainer(axis):
        def loss_fn(weights, x):
            for w in weights[:3]:
                x = x + jnp.tanh(jnp.cumsum(x, axis) @ w / 16)
            return jnp.mean(x**2)

        return jdml.Trainer(SQUARES, loss_fn, SGD, rows_of(64), mesh={}, memory=4e5)

    first, second = trainer(axis=1), trainer(axis=0)
    if is_noticed:
        assert identify(first) != identify(second)
    else:  # the step's own trace proves them again
        monkeypatch.setattr(declaration, "fingerprint", lambda *_, **__: "equal")
    first.save(tmp_path)
    assert plan_of(first).has_chosen_micro_batches
    with pytest.raises(ValueError, match="Micro-batches would change the result"):
        second.restore(tmp_path)


@pytest.mark.slow
def test_the_short_end_of_an_epoch_is_neither_filled_up_nor_refused(tmp_path):
    batches = [X, X[:127]]  # a prime number of rows, which need micro-batches too
    trainer = make(masked_mean, mesh={"data": 2})
    trainer.fit(batches, tmp_path, epochs=1, plot=False)
    assert_close(trainer.model, plain_loop(masked_mean, batches))
    assert peak_bytes(step_of(trainer, batches[1]).program.lower().compile()) <= MEMORY
    verified = trainer.verify(batches[1])
    assert verified
    assert "of 127 examples" in " ".join(verified.not_compared)


@pytest.mark.slow
def test_a_pipeline_takes_batches_with_fewer_rows_than_stages(tmp_path):
    def loss_fn(weights, x):
        for w in weights:
            x = x + jnp.tanh(x @ w)
        return jnp.mean(x**2)

    batches = [rows_of(2)[:rows] for rows in (64, 1, 2)]
    trainer = jdml.Trainer(SQUARES, loss_fn, SGD, batches[0], mesh={"stage": 2, "data": 2})
    trainer.fit(batches, tmp_path, epochs=1, plot=False)
    expected = plain_loop(loss_fn, batches, SQUARES)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), trainer.model, expected)


def test_given_micro_batches_that_would_change_the_loss_are_refused():
    def loss_fn(weights, x):
        for w in weights:
            x = jax.nn.standardize(jnp.tanh(x @ w), 0)
        return jnp.mean(x * jnp.arange(64.0)[:, None, None])

    trainer = jdml.Trainer(SQUARES, loss_fn, SGD, rows_of(1), mesh={}, accumulate=4)
    with pytest.raises(ValueError, match=r"accumulate=4 would change .*accumulation.py:\d+"):
        trainer.lower()


WORKERS = mean_gradients("data")


@pytest.mark.parametrize(
    ("tx", "options", "expected"),
    [
        (optax.chain(WORKERS, optax.sgd(0.1)), {}, 2),
        (optax.chain(WORKERS, optax.adam(0.1)), {}, 1),
        (optax.adam(0.1), {}, 1),
        (optax.adam(0.1), {"optimizer_memory": "pinned_host"}, 2),
        (optax.sgd(0.1, momentum=0.9), {"ema": 0.9}, 1),
    ],
)
def test_the_mesh_is_planned_for_the_real_state(tx, options, expected):
    def loss_fn(weights, x):
        for weight in weights:
            x = jnp.tanh(x @ weight)
        return jnp.mean(x)

    *weights, x = (jax.ShapeDtypeStruct((rows, 500), "float32") for rows in [500] * 8 + [2])
    options = options | {"memory": 28e6, "devices": jax.devices()[:2]}  # 3.5 copies of the weights
    assert jdml.Trainer(weights, loss_fn, tx, x, **options).mesh.shape["data"] == expected
