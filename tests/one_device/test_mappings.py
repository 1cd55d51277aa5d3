"""The default mapping over workers runs what ``vmap`` alone refuses, and one worker needs none."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import mean_gradients
from jdml.sharding import make_mesh
from jdml.step.build.gradients.worker_map import _log_fallback
from jdml.train import make_step
from tests.support.sharded import assert_step_split

_draws = np.random.default_rng(0)
WEIGHTS = _draws.normal(size=(2, 4, 4)).astype("f4")
BATCH = _draws.normal(size=(16, 4)).astype("f4")
README = {"data": 2, "fsdp": 2, "model": 2}


def gradient_of(loss_fn, sizes, workers="data", **options):
    mesh = make_mesh(sizes, devices=jax.devices()[: math.prod(sizes.values())])
    tx = optax.chain(mean_gradients(workers), optax.sgd(1.0))
    spec = jax.P(None, *(axis if axis in sizes else None for axis in ("fsdp", "model")))
    batch_axes = ["fsdp"] * ("fsdp" in sizes)
    init, step = make_step(loss_fn, tx, mesh, workers, spec, batch_axes=batch_axes, **options)
    state, _ = step(init(WEIGHTS), BATCH)
    if mesh.size > 1:
        assert_step_split(step, state, BATCH)
    return WEIGHTS - np.asarray(state.params)


def routed(w, x, key):
    expert = (x[:, 0] > 0).astype(int)
    sizes = jnp.bincount(expert, length=2)
    return jnp.mean(jax.lax.ragged_dot(x[expert.argsort()], w, sizes) ** 2), {}


@pytest.mark.quick("workers")
@pytest.mark.parametrize(
    ("sizes", "workers"),
    [
        pytest.param(README, "data", id="workers"),
        pytest.param(README | {"data": 1}, "data", id="one worker"),
        pytest.param({"slice": 2, "data": 2, "model": 2}, ("slice", "data"), id="two axes"),
    ],
)
def test_a_ragged_dot_under_vmap(sizes, workers):
    parts = [BATCH[BATCH[:, 0] <= 0], BATCH[BATCH[:, 0] > 0]]
    wanted = [2 * x.T @ x @ w / BATCH.size for x, w in zip(parts, WEIGHTS, strict=True)]
    found = gradient_of(routed, sizes, workers, mapping="vmap")
    np.testing.assert_allclose(found, wanted, atol=1e-5)  # sums in another order


def by_callback(x):
    return jax.pure_callback(np.negative, jax.ShapeDtypeStruct(x.shape, x.dtype), x)


def in_pairs(x):
    return jax.lax.pmean(x, "data", axis_index_groups=[[0, 1], [2, 3]])


def from_the_first(x):
    return jax.lax.ppermute(x, "data", [(0, 1)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "sizes", "mapping", "changed"),
    [
        (by_callback, README, "vmap", -BATCH),
        (in_pairs, {"data": 4, "model": 2}, "vmap", BATCH.reshape(2, 2, 4, 4).mean(1)),
        (from_the_first, {"data": 2, "model": 2}, None, BATCH[:8] / 2),
    ],
)
def test_other_operations_that_vmap_refuses(change, sizes, mapping, changed, caplog):
    _log_fallback.cache_clear()

    def loss_fn(w, x, key):
        return jnp.mean(change(x) @ w[0]), {}

    found = gradient_of(loss_fn, sizes, mapping=mapping, loss_per_part=True)
    wanted = changed.reshape(-1, 4).mean(0) / 4
    np.testing.assert_allclose(found[0].T, [wanted] * 4, atol=1e-6)  # weights near 1 round
    assert caplog.text.count("under shard_map") == (mapping is None)


@pytest.mark.parametrize("mapping", [None, "vmap"])
def test_one_worker_is_traced_once_and_may_name_its_axis(mapping):
    traces = []

    def loss_fn(w, x, key):
        traces.append(x.shape)
        return jnp.mean(x @ w[0]), {}

    def named(w, x, key):
        return loss_fn(w, jax.lax.pmean(x, "data") + jax.lax.axis_index("data"), key)

    plain = gradient_of(loss_fn, {"data": 1}, mapping=mapping)
    assert traces == [BATCH.shape]
    found = gradient_of(named, {"data": 1}, mapping=mapping)
    np.testing.assert_allclose(found, plain, atol=1e-6)  # weights near 1 round
