"""What the progress and the log of a Trainer show."""

import io
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import average_params, mean_gradients
from jdml.sharding import collectives
from tests.trainer.small_models import X, trainer_of

WEIGHTS = {"w": np.full(4, 0.1, np.float32)}
INJECTED = optax.inject_hyperparams(optax.sgd)(lambda step: 0.1 / (1 + step))


def loss_fn(weights, x):
    return jnp.mean((x @ weights["w"]) ** 2)


def norm(x):
    return float(np.linalg.norm(jax.grad(loss_fn)(WEIGHTS, x)["w"]))


@pytest.mark.usefixtures("without_pictures")
def test_the_progress_has_the_metrics_and_the_log_the_norm_and_the_rate(tmp_path):
    def with_metrics(weights, x):
        return loss_fn(weights, x), {"accuracy": 0.5, "confusion": jnp.eye(2)}

    console = Console(file=(output := io.StringIO()))
    trainer = jdml.Trainer(WEIGHTS, with_metrics, INJECTED, X, mesh={"data": 2}, console=console)
    rows = trainer.fit([X], tmp_path, 2).rows
    assert [row["learning_rate"] for row in rows] == pytest.approx([0.1, 0.05])
    assert rows[0]["grad_norm"] == pytest.approx(norm(X))
    assert re.search(r"2/2  loss \S+  accuracy 0.500 .* samples/s", output.getvalue())


@pytest.mark.slow
def test_a_large_metric_is_averaged_up_to_each_evaluation_and_checkpoint(tmp_path):
    def with_metrics(weights, x):
        large = jnp.full((40, 40), x.mean())
        return loss_fn(weights, x), {"small": large[0], "large": large}

    def fail(state, step, metrics, stopping):
        if step == 7:
            raise KeyError

    console = Console(file=(output := io.StringIO()), width=300)
    trainer = jdml.Trainer(WEIGHTS, with_metrics, INJECTED, X, mesh={"data": 2}, console=console)
    batches = [np.full_like(X, step) for step in range(1, 10)]
    options = {"validation": [X], "eval_every": 3, "save_every": 5, "plot": False}
    with pytest.raises(KeyError):
        trainer.fit(batches, tmp_path, 9, between=fail, **options)
    rows = trainer.fit(batches, tmp_path, 9, **options).rows
    assert [row["small"] for row in rows] == [[step] * 40 for step in range(1, 10)]
    means = {row["step"]: np.mean(row["large"]) for row in rows if "large" in row}
    assert means == {3: 2, 5: 4.5, 6: 6, 7: 7, 9: 8.5}
    assert "the metric 'large' has 1,600 entries" in output.getvalue()


def test_the_norm_is_unscaled_and_yields_to_the_users():
    scaled = trainer_of(WEIGHTS, loss_fn, precision="float16").step(X)
    assert scaled["grad_norm"] == pytest.approx(norm(X), rel=1e-2)
    own = {"grad_norm": 7.0, "learning_rate": 8.0}
    metrics = trainer_of(WEIGHTS, lambda w, x: (loss_fn(w, x), own), INJECTED).step(X)
    assert {name: metrics[name] for name in own} == own


def test_workers_report_their_own_norms_and_local_steps_stay_local():
    expected = pytest.approx((norm(X[:4]) + norm(X[4:])) / 2)
    metrics = trainer_of(WEIGHTS, loss_fn, optax.chain(mean_gradients("data"), INJECTED)).step(X)
    assert (metrics["worker_grad_norm"], "grad_norm" in metrics) == (expected, False)
    tx = optax.chain(INJECTED, average_params("data", every=4))
    local = trainer_of(WEIGHTS, loss_fn, tx, local_steps=True)
    metrics = local.step(X)
    assert (metrics["grad_norm"], metrics["learning_rate"]) == (expected, pytest.approx(0.1))
    assert all(x.conditional for x in collectives(local.lower().compile(), local.mesh))
