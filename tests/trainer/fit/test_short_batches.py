"""``fit`` gives a plain loop's result on the short last batch of an epoch."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import average_params, mean_gradients
from jdml.partition.pipeline import interleaved, pipeline
from jdml.train import make_step, run

pytestmark = pytest.mark.usefixtures("without_pictures")

SGD = optax.sgd(0.05)
LOCAL_SGD = optax.chain(SGD, average_params("data", every=2))  # linear, so equal to one device
BATCHES = [np.arange(8, dtype=np.float32), np.float32([0, 1, 0, 10, 7])]


def mean_loss(w, x):
    return ((w - x) ** 2).mean()


def sum_loss(w, x):
    return ((w - x) ** 2).sum()


def train_in_numpy(loss_fn, num_steps):
    w = 0.0
    for x in (BATCHES * num_steps)[:num_steps]:
        w -= 0.1 * (np.mean if loss_fn is mean_loss else np.sum)(w - x)
    return w


SETUPS = {
    "one device": (sum_loss, SGD, {"mesh": {"data": 1}}),
    "sharded": (sum_loss, SGD, {"mesh": {"data": 4}}),
    "accumulate": (sum_loss, SGD, {"mesh": {"data": 2}, "accumulate": 2}),
    "shared loss": (
        sum_loss,
        optax.chain(mean_gradients("data"), SGD),
        {"mesh": {"data": 2}, "accumulate": 4},
    ),
    "workers": (mean_loss, LOCAL_SGD, {"mesh": {"data": 4}}),
    "workers accumulate": (mean_loss, LOCAL_SGD, {"mesh": {"data": 2}, "accumulate": 2}),
    "parts": (mean_loss, SGD, {"mesh": {"data": 2}, "accumulate": 2, "loss_per_part": True}),
}


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
def test_every_example_has_its_weight(tmp_path, setup):
    loss_fn, optimizer, options = SETUPS[setup]
    trainer = jdml.Trainer(np.float32(0), loss_fn, optimizer, BATCHES[0], **options)
    for num_steps in 1, 4:  # It resumes at the short batch.
        trainer.fit(BATCHES, tmp_path, num_steps)
    np.testing.assert_allclose(trainer.model, train_in_numpy(loss_fn, 4), rtol=1e-5)  # float32


@pytest.mark.slow
def test_a_step_of_make_step_takes_a_short_batch_of_a_function(tmp_path):
    mesh = jdml.make_mesh({"data": 4}, devices=jax.devices()[:4])
    optimizer = optax.chain(mean_gradients("data"), SGD)
    made = make_step(lambda w, x, key: (mean_loss(w, x), {}), optimizer, mesh)
    result = run(made, np.float32(0), lambda step: jnp.asarray(BATCHES[step % 2]), tmp_path, 3)
    np.testing.assert_allclose(result.params, train_in_numpy(mean_loss, 3), rtol=1e-5)  # float32


@pytest.mark.slow
def test_a_sum_that_copies_would_change_is_refused(tmp_path):
    trainer = jdml.Trainer(np.float32(0), sum_loss, LOCAL_SGD, BATCHES[0], mesh={"data": 4})
    with pytest.raises(ValueError, match=r"sums over the samples.* a batch of 5 examples"):
        trainer.fit(BATCHES, tmp_path, 2)
    assert trainer.step_number == 1


LAYERS = np.float32([0.5, 1.5, 1.25, 0.75])[:, None, None] * np.float32([[1, 0.5], [-0.5, 1]])
ROWS = [np.stack([x, 1 - x], axis=1) / 10 for x in BATCHES]


def layers_loss(params, x):
    for w in params["layers"]:
        x = jnp.tanh(x @ w)
    return (x**2).mean()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["given", "interleaved", "custom", "called"])
def test_a_pipeline_takes_a_short_batch(tmp_path, kind):
    mesh = jdml.make_mesh({"stage": 2}, devices=jax.devices()[:2])
    if kind in ("given", "interleaved"):
        options = {"micro_batches": 4} if kind == "given" else {"schedule": interleaved(2)}
        params, loss_fn = {"layers": list(LAYERS)}, layers_loss
    else:
        pipe = pipeline(
            lambda others, x, key: x,
            lambda w, x, batch, key: jnp.tanh(x @ w),
            lambda others, x, batch, key: ((x**2).mean(), {}),
            mesh,
            num_layers=4,
            micro_batches=2,
        )
        options = {"specs": pipe.specs({"layers": jax.P()})}
        params = pipe.arrange({"layers": LAYERS})
        loss_fn = pipe if kind == "custom" else lambda params, x: pipe(params, x)
    trainer = jdml.Trainer(params, loss_fn, SGD, ROWS[0], mesh=mesh, **options)
    trainer.fit(ROWS, tmp_path, 2)
    expected = LAYERS
    for x in ROWS:
        expected = expected - 0.05 * jax.grad(layers_loss)({"layers": expected}, x)["layers"]
    found = np.reshape(jax.device_get(trainer.model["layers"]), LAYERS.shape)
    np.testing.assert_allclose(found, expected, atol=1e-6)  # float32
