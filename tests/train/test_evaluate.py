"""Evaluations and predictions in one process; ``test_hosts.py`` has those in two."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.runtime.aligned_arrays import aligned_zeros
from jdml.sharding import Rules, constrain, make_mesh, shard
from jdml.train import make_evaluate, make_predict

ROWS = np.arange(19, dtype=np.float32) ** 2
BATCHES = np.split(ROWS, [8, 16])


@pytest.fixture(scope="module")
def mesh():
    return make_mesh({"data": 2, "fsdp": 2, "model": 2})


def test_every_row_weighs_the_same_also_in_a_batch_that_the_mesh_does_not_divide(mesh):
    def loss_fn(w, batch, key):
        return jnp.mean(w * constrain(batch["x"], None, "batch")) + batch["shift"].sum(), {}

    rules, dims = Rules(batch=("data", "fsdp")), {"x": 1, "shift": None}
    evaluate = make_evaluate(loss_fn, mesh, rules, sample_dims=dims)
    batches = ({"x": x[None], "shift": [1.0, 2.0]} for x in BATCHES)
    on_one_device = jax.device_put(np.float32(2), jax.devices()[1])
    assert evaluate(on_one_device, batches)["val_loss"] == pytest.approx(2 * ROWS.mean() + 3)


@pytest.mark.parametrize("rows", [64, 61])
def test_a_device_computes_its_share_of_a_batch_from_the_host(mesh, rows):
    evaluate = make_evaluate(lambda w, x, key: (jnp.mean(jnp.tanh(x @ w)), {}), mesh)
    w = shard(np.ones((64, 64), np.float32), mesh, jax.P())
    flops = evaluate.lower(w, np.ones((rows, 64), np.float32)).compile().cost_analysis()["flops"]
    assert flops < 1.1 * 2 * 16 * 64 * 64  # a quarter of the matmul; the rest is the mean


def test_a_loss_that_needs_explicit_axes_takes_a_short_batch():
    mesh = jax.make_mesh((4,), ("data",))

    def loss_fn(w, x, key):
        return jnp.mean(jax.sharding.reshard(w * x, jax.P())), {}

    with jax.set_mesh(mesh):
        found = make_evaluate(loss_fn, mesh)(jnp.ones(()), BATCHES)
    assert found["val_loss"] == pytest.approx(ROWS.mean())


def test_predictions_have_one_row_for_each_row(mesh):
    predict = make_predict(lambda w, x: {"y": w * x}, mesh)
    np.testing.assert_array_equal(predict(np.float32(2), BATCHES)["y"], 2 * ROWS)
    with pytest.raises(ValueError, match=r"shape \(\) for a batch of 8 examples"):
        make_predict(lambda w, x: x.sum(), mesh)((), BATCHES)


def test_bad_arguments_are_named(mesh):
    with pytest.raises(ValueError, match=r"such as \[batch\]"):
        make_predict(lambda w, x: x, mesh)((), {"x": ROWS})
    with pytest.raises(ValueError, match="expected a tuple of the mesh's axes"):
        make_predict(lambda w, x: x, mesh, batch_axes=("rows",))
    with pytest.raises(ValueError, match="host_batch='own'"):
        make_predict(lambda w, x: x, mesh, host_batch="own")


def test_predictions_outlive_a_buffer_that_the_loader_reuses():
    buffer = aligned_zeros((8, 16), np.float32)  # CPU devices use it without a copy.

    def load():
        for number in range(3):
            buffer[:] = number
            yield buffer

    outputs = make_predict(lambda params, batch: batch, {"data": -1})({}, load())
    np.testing.assert_array_equal(outputs[:, 0], np.repeat([0, 1, 2], 8))
