"""A step warns if it trains another objective than one device, and its remedies work."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jdml.aggregate import average_params, gossip
from jdml.communicate.topology import ring
from jdml.partition.pipeline import pipeline
from jdml.train import dynamic_loss_scale, make_step, with_count
from tests.support.sharded import assert_step_split
from tests.train.step.objective_warnings import BATCH, PARAMS, SYNCHRONOUS, mesh_of, warnings_of


def ordinary(params, batch, key):
    return jnp.mean(jnp.tanh(batch["x"] @ params["w"])), {}


def contrastive(params, batch, key):
    scores = batch["x"] @ params["w"] @ batch["x"].T
    return -jnp.mean(jnp.diag(jax.nn.log_softmax(scores))), {}


def masked(params, batch, key):
    errors = jnp.tanh(batch["x"] @ params["w"]).sum(1)
    return jnp.sum(errors * batch["mask"]) / jnp.maximum(batch["mask"].sum(), 1), {}


def counted(params, batch, key):
    return masked(params, batch, key)[0], with_count({}, batch["mask"].sum())


def normalized(axis_name):
    def loss_fn(params, batch, key):
        x = batch["x"] @ params["w"]
        mean = jax.lax.pmean(x.mean(0), axis_name) if axis_name else x.mean(0)
        return jnp.mean(jnp.tanh(x - mean + 1)), {}

    return loss_fn


def assert_is_one_devices(loss_fn, reference, tx=SYNCHRONOUS, **options):
    init_state, step = make_step(loss_fn, tx, mesh_of(data=2), **options)
    state, _ = step(init_state(PARAMS), BATCH)
    assert_step_split(step, state, BATCH)
    expected, _ = jax.jit(jax.grad(reference, has_aux=True))(PARAMS, BATCH, None)
    # Float32 rounding of numbers near 1.
    np.testing.assert_allclose(PARAMS["w"] - state.params["w"], expected["w"], atol=2e-6)


@pytest.mark.slow
@pytest.mark.parametrize("mapping", ["vmap", "shard_map"])
def test_workers_that_cut_a_contrastive_loss_get_one_warning_with_its_line(mapping):
    (message,) = warnings_of(contrastive, mapping=mapping)
    line = contrastive.__code__.co_firstlineno + 1
    assert f"combines pairs of samples at {__file__}:{line}, but 2 workers" in message
    assert "make_step(workers=None, batch_axes=('data',))" in message
    assert not warnings_of(contrastive, mapping=mapping, loss_per_part=True)
    assert not warnings_of(contrastive, mesh=mesh_of(data=1), mapping=mapping)
    assert not warnings_of(ordinary, mapping=mapping, accumulate=2)


@pytest.mark.slow
def test_the_remedies_give_one_devices_gradient():
    one_program = {"workers": None, "batch_axes": ("data",)}
    assert_is_one_devices(contrastive, contrastive, optax.sgd(1.0), **one_program)
    assert_is_one_devices(counted, masked, accumulate=2)
    assert_is_one_devices(normalized("data"), normalized(None))


def test_a_masked_mean_needs_its_count_also_in_parts_of_one_sample():
    (message,) = warnings_of(masked, accumulate=8)
    assert "divides by a count" in message
    assert "2 workers × 8 micro-batches" in message
    assert "with_count" in message
    assert not warnings_of(masked, optax.chain(optax.sgd(1.0), average_params("data", every=4)))


def test_a_statistic_over_the_workers_is_still_cut_by_accumulation():
    (message,) = warnings_of(normalized(None))
    assert "axis_name='data'" in message
    (message,) = warnings_of(normalized("data"), accumulate=2)
    assert "leave out accumulate" in message


@pytest.mark.parametrize("mixes", [False, True])
def test_the_micro_batches_of_a_pipeline(mixes):
    def block(w, x, batch, key):
        return jnp.tanh((x - x.mean(0) if mixes else x) @ w)

    mesh = mesh_of(data=1, stage=2)
    ends = (lambda _, batch, key: batch["x"]), (lambda _, x, batch, key: (x.mean(), {}))
    pipe = pipeline(ends[0], block, ends[1], mesh, num_layers=2, micro_batches=16)
    params = pipe.arrange({"layers": np.stack([PARAMS["w"]] * 2)})
    found = warnings_of(pipe, mesh=mesh, params=params, specs=pipe.specs({"layers": P()}))
    assert len(found) == mixes
    assert all("16 micro-batches" in x and "instead of the pipeline" in x for x in found)


def test_workers_that_exchange_nothing_are_named_unless_that_is_meant():
    (message,) = warnings_of(ordinary, optax.adam(1e-2))
    assert "its 2 workers train separate models" in message
    assert "mean_gradients('data')" in message
    assert not warnings_of(ordinary, optax.adam(1e-2), separate_models=True)
    assert not warnings_of(ordinary, optax.adam(1e-2), mesh_of(data=1))
    assert not warnings_of(ordinary, optax.chain(optax.sgd(0.1), gossip("data", ring)))


def test_agreeing_on_a_loss_scale_is_no_exchange():
    def in_float16(params, batch, key):
        return jnp.mean(batch["x"].astype("f2") @ params["w"].astype("f2"), dtype="f4"), {}

    (message,) = warnings_of(in_float16, dynamic_loss_scale(optax.sgd(0.1), "data"))
    assert "separate models" in message


def test_each_axis_of_the_workers_needs_an_exchange():
    (message,) = warnings_of(ordinary, mesh=mesh_of(pod=2, data=2), workers=("pod", "data"))
    assert "axis 'pod'" in message
