"""Parts of a checkpoint, another optimizer, and data for another number of workers."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec

from jdml.aggregate import mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.partition.sources import Offline, Online
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, make_step
from tests.support.marks import slow

W = {"a": np.arange(8, dtype=np.float32).reshape(4, 2), "b": np.ones(2, np.float32)}
W = jax.device_put(W)


def loss_fn(params, batch, key):
    return jnp.mean((batch["x"] @ params["a"] + params["b"]) ** 2), {}


@pytest.fixture(scope="module")
def mesh():
    return make_mesh({"data": 2}, devices=jax.devices()[:2])


def started(mesh, optimizer, codec=None):
    return make_step(loss_fn, optax.chain(mean_gradients("data", codec), optimizer), mesh)


@pytest.fixture(scope="module")
def saved(mesh, tmp_path_factory):
    """A run with Adam after one step."""
    init, step = started(mesh, optax.adam(1e-2))
    state, _ = step(init(W, 3), {"x": np.ones((2, 4), np.float32)})
    folder = tmp_path_factory.mktemp("run")
    with Checkpointer(folder) as checkpointer:
        checkpointer.save(1, state, wait=True)
    return Checkpointer(folder, read_only=True), jax.device_get(state.params), init.abstract(W)


@pytest.mark.slow
def test_parameters_alone_on_any_mesh(saved):
    checkpointer, params, abstract = saved
    part = checkpointer.restore({"params": abstract.params}).state["params"]
    np.testing.assert_array_equal(part["a"], params["a"])
    other = jax.sharding.NamedSharding(make_mesh({"model": 8}), PartitionSpec(None, None))
    leaf = jax.ShapeDtypeStruct((4, 2), jnp.float32, sharding=other)
    restored = checkpointer.restore({"params": {"a": leaf}}).state["params"]["a"]
    assert restored.sharding.is_equivalent_to(other, 2)
    np.testing.assert_array_equal(restored, params["a"])
    with pytest.raises(ValueError, match=r"'params/c' .* is not in the checkpoint"):
        checkpointer.restore({"params": {"c": leaf}})


def test_by_pattern(saved):
    checkpointer, params, _ = saved
    found = checkpointer.restore(None, only="params/*").state
    assert sorted(found) == ["params/a", "params/b"]
    np.testing.assert_array_equal(found["params/b"], params["b"])
    with pytest.raises(ValueError, match="no leaf matches 'weights/"):
        checkpointer.restore(None, only="weights/*")


@pytest.mark.slow
@pytest.mark.parametrize("other", [optax.sgd(0.1), slow(optax.sgd(0.1, momentum=0.9))])
def test_another_optimiser_begins_with_the_parameters(mesh, saved, other):
    checkpointer, params, _ = saved
    init, step = started(mesh, other, error_feedback(int8(2)))
    with pytest.warns(UserWarning, match="optimizer at 'opt_state' has changed.* cannot be used"):
        state = checkpointer.restore(init.abstract(W), say=print).state
    fresh = init(params, 3)
    assert int(state.step) == 1
    assert jax.tree.structure(state) == jax.tree.structure(fresh)
    for x, y in zip(jax.tree.leaves(state[1:4]), jax.tree.leaves(fresh[1:4]), strict=True):
        np.testing.assert_array_equal(x, y)
    step(state, {"x": np.ones((2, 4), np.float32)})


@pytest.mark.parametrize("draws", ["global", "local", "in order", "replacement"])
def test_offline_batches_go_on_with_other_workers(mesh, draws):
    data = {"x": np.arange(64)}
    eight = Offline(data, 2, 8, draws=draws).batches(make_mesh({"data": 8}))
    next(eight)
    two = Offline(data, 8, 2, draws=draws).batches(mesh)
    two.restore(eight.state())
    again = Offline(data, 2, 8, draws=draws).batches(make_mesh({"data": 8}))
    for _ in range(5):
        expected = np.asarray(next(eight)["x"])
        np.testing.assert_array_equal(next(two)["x"], expected)
    again.restore(two.state())
    np.testing.assert_array_equal(next(again)["x"], next(two)["x"])


def test_offline_refuses_another_global_batch(mesh):
    data = {"x": np.arange(64)}
    state = Offline(data, 2, 8).batches(make_mesh({"data": 8})).state()
    with pytest.raises(ValueError, match=r"batch: saved 2, here 1.*same global batch"):
        Offline(data, 4, 2).batches(mesh).restore(state)


@pytest.mark.slow
def test_online_batches_go_on_with_other_workers(mesh):
    source = Online(lambda key: jax.random.normal(key, (4,)))
    eight = source.batches(make_mesh({"data": 8}))
    next(eight)
    two = source.batches(mesh)
    two.restore(eight.state())
    assert two.step == 1
    np.testing.assert_array_equal(next(two)[:4], source(0, 1))
