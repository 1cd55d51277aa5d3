"""There is one warning for a mesh axis that divides nothing, and none for other axes."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.sharding import Rules, constrain, jit_step, make_mesh
from jdml.train import make_step

WIDTH = 8
WHOLE, BY_DATA = P(), P("data")


def plain(params, batch, key):
    del key
    return jnp.mean((batch @ params["w"]) ** 2), {}


def constrained(params, batch, key):
    del key
    return jnp.mean(constrain(batch @ params["w"], "batch", "mlp") ** 2), {}


def picked(params, batch, key):
    """Each device of the axis computes a part that its index selects."""

    def part(x):
        mine = jax.lax.dynamic_slice_in_dim(x, jax.lax.axis_index("model") * 2, 2)
        return jax.lax.psum(jnp.sum(mine**2), "model")

    del key
    inner = jax.shard_map(part, in_specs=P(), out_specs=P(), axis_names={"model"}, check_vma=False)
    return inner(batch @ params["w"]), {}


def lowered(sizes, loss_fn=plain, spec=WHOLE, batch_spec=BY_DATA, **kwargs):
    """The step, which is lowered twice but not compiled."""
    mesh = make_mesh(sizes)
    tx = optax.chain(mean_gradients("data", int8(16)), optax.sgd(0.1))
    init, step = make_step(loss_fn, tx, mesh, specs={"w": spec}, **kwargs)
    state = init.abstract({"w": jax.ShapeDtypeStruct((WIDTH, WIDTH), jnp.float32)})
    sharding = NamedSharding(mesh, batch_spec)
    batch = jax.ShapeDtypeStruct((16, WIDTH), jnp.float32, sharding=sharding)
    for _ in range(2):
        step.lower(state, batch)


@pytest.mark.slow
@pytest.mark.parametrize("steps_per_call", [1, 2])
def test_an_axis_without_use_is_named_with_its_cost(steps_per_call):
    """The exchange opens a region over the axis, but this does not count as use."""
    mesh = make_mesh({"data": 4, "model": 2})
    tx = optax.chain(mean_gradients("data", int8(16)), optax.sgd(0.1))
    init, step = make_step(plain, tx, mesh, specs={"w": P()}, steps_per_call=steps_per_call)
    state = init.abstract({"w": jax.ShapeDtypeStruct((WIDTH, WIDTH), jnp.float32)})
    shape = (16, WIDTH) if steps_per_call == 1 else (steps_per_call, 16, WIDTH)
    batch = jax.ShapeDtypeStruct(shape, jnp.float32)
    with pytest.warns(UserWarning, match="mesh axis 'model' of size 2") as record:
        step.lower(state, batch)
    step.lower(state, batch)  # a second warning would be an error
    assert len(record) == 1
    text = str(record[0].message)
    assert "All 2 devices along it do the same work" in text
    assert "batch_axes=('model',)" in text
    assert "make_mesh({'data': 4})" in text


@pytest.mark.slow
def test_a_mistyped_axis_gets_the_nearest_name():
    with pytest.warns(UserWarning, match="'modle' of size 2.*Did you mean 'model'"):
        lowered({"data": 4, "modle": 2})


USES = {
    "of size 1": ({"data": 8, "model": 1}, {}),
    "batch_axes": ({"data": 4, "model": 2}, {"batch_axes": ("model",)}),
    "a parameter": ({"data": 4, "model": 2}, {"spec": P(None, "model")}),
    "a constraint": (
        {"data": 4, "model": 2},
        {"loss_fn": constrained, "rules": Rules(batch="data", mlp="model")},
    ),
    "axis_index": ({"data": 4, "model": 2}, {"loss_fn": picked, "mapping": "shard_map"}),
}


@pytest.mark.quick("a constraint")
@pytest.mark.parametrize("use", USES)
def test_an_axis_in_use_is_not(use):
    sizes, kwargs = USES[use]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        lowered(sizes, **kwargs)


@pytest.mark.slow
def test_the_sharding_of_a_batch_that_the_step_gathers_is_no_use():
    with pytest.warns(UserWarning, match="axis 'seq' of size 2.* a position for each device"):
        lowered({"data": 4, "seq": 2}, batch_spec=P("data", "seq"))


@pytest.mark.parametrize("axis", ["stage", "seq", "expert"])
def test_jit_step_names_an_axis_unless_its_batch_stays_on_it(axis):
    mesh, batch = make_mesh({"data": 4, axis: 2}), np.ones((16, WIDTH), np.float32)
    with pytest.warns(UserWarning, match=rf"jit_step: nothing .*batch=\('data', '{axis}'\)"):
        jit_step(jnp.sum, mesh).lower(batch)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        jit_step(jnp.sum, mesh).lower(jax.device_put(batch, NamedSharding(mesh, P("data", axis))))
