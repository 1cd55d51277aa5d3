"""``dynamic_loss_scale`` only affects the rounding of float16."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, dynamic_loss_scale, make_step
from jdml.train.loss_scale import check_outermost
from tests.support.random_weights import normal

K, WIDTH = 2, 8


def loss_fn(params, batch, key):
    """A product in float16; ``batch["weight"]`` scales its gradient."""
    del key
    h = batch["x"].astype(jnp.float16) @ params["w"].astype(jnp.float16)
    return jnp.mean(batch["weight"] * h.astype(jnp.float32) ** 2), {}


def f32_loss_fn(params, batch, key):
    """A loss in float32 with float16 inputs."""
    del key
    return jnp.mean((batch["x"].astype(jnp.float16).astype(jnp.float32) @ params["w"]) ** 2), {}


def chain():
    return optax.chain(mean_gradients("data", error_feedback(int8(16))), optax.adam(1e-2))


def build(loss_fn, tx, **options):
    mesh = make_mesh({"data": K}, devices=jax.devices()[:K])
    init, step = make_step(loss_fn, tx, mesh, **options)
    return init({"w": jnp.ones((WIDTH, WIDTH))}, 0), step


def batch(i, weight=1.0):
    x = normal(i, (2 * K, WIDTH))
    return {"x": x, "weight": jnp.full((2 * K, 1), weight)}


def host(tree):
    return jax.tree.map(np.asarray, tree)


def assert_equal(a, b):
    assert jax.tree.structure(a) == jax.tree.structure(b)
    jax.tree.map(np.testing.assert_array_equal, a, b)


@pytest.fixture(scope="module")
def scaled():
    """State and step with a scale of 2^15 that doubles after two finite steps, up to 2^17."""
    tx = dynamic_loss_scale(chain(), "data", growth_every=2, most=2.0**17)
    return build(loss_fn, tx)


def start_again(scaled):
    return jax.tree.map(jnp.copy, scaled[0]), scaled[1]


@pytest.mark.slow
def test_powers_of_two_change_no_bit():
    """In float32 the scale changes neither parameters nor moments nor residuals."""
    state, step = build(f32_loss_fn, chain())
    other, scaled_step = build(f32_loss_fn, dynamic_loss_scale(chain(), "data", growth_every=2))
    for i in range(3):
        state, metrics = step(state, batch(i))
        other, scaled_metrics = scaled_step(other, batch(i))
        assert metrics["loss"] == scaled_metrics["loss"]
    assert float(other.opt_state.loss_scale) == 2.0**16
    assert_equal(host(other.params), host(state.params))
    assert_equal(host(other.opt_state.inner), host(state.opt_state))


@pytest.mark.slow
def test_one_workers_overflow_is_everybodys_step_not_taken(scaled):
    state, step = start_again(scaled)
    state, _ = step(state, batch(0))
    before = host((state.params, state.opt_state.inner))
    bad = batch(1)
    # larger than the maximum of float16, on the first worker only
    bad["x"] = bad["x"].at[0].set(1e5)
    state, metrics = step(state, bad)
    assert_equal(host((state.params, state.opt_state.inner)), before)
    assert int(state.step) == 2
    assert float(state.opt_state.loss_scale) == 2.0**14
    assert (float(metrics["branch.finite"]), float(metrics["skipped_steps"])) == (0, 1)
    state, metrics = step(state, batch(2))
    assert float(metrics["branch.finite"]) == 1
    assert not np.array_equal(np.asarray(state.params["w"]), before[0]["w"])


@pytest.mark.slow
def test_skipping_steps_does_not_keep_the_scale_from_falling():
    state, step = build(loss_fn, dynamic_loss_scale(chain(), "data"), skip_not_finite=True)
    state, metrics = step(state, batch(0, weight=1e3))
    assert (metrics["skipped"], state.opt_state.loss_scale) == (1, 2.0**14)
    np.testing.assert_array_equal(state.params["w"], 1.0)


def test_a_scale_grows_after_so_many_finite_steps_up_to_the_most(scaled):
    state, step = start_again(scaled)
    found = []
    for i in range(7):
        state, metrics = step(state, batch(i, weight=1e-3))
        found.append(float(metrics["loss_scale"]))
    assert found == [2.0**k for k in (15, 16, 16, 17, 17, 17, 17)]


@pytest.mark.slow
def test_small_gradients_are_not_lost(scaled):
    """float16 rounds gradients of 1e-8 to 0; with scaling, Adam takes its usual step."""
    plain, plain_step = build(loss_fn, chain())
    state, step = start_again(scaled)
    tiny = batch(0, weight=1e-9)
    plain, _ = plain_step(plain, tiny)
    state, _ = step(state, tiny)
    np.testing.assert_array_equal(plain.params["w"], 1.0)
    assert float(jnp.max(jnp.abs(state.params["w"] - 1.0))) > 1e-4


def test_float16_gradients_are_divided_by_scales_beyond_float16():
    """The largest float16 is 65,504; a scale of this dtype would be infinite."""
    tx = dynamic_loss_scale(optax.sgd(1.0), "data")
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])

    @jax.jit
    @functools.partial(jax.shard_map, mesh=mesh, in_specs=P(), out_specs=P())
    def update(gradient, scale):
        return tx.update(gradient, tx.init(gradient)._replace(loss_scale=scale))[0]

    gradient = np.array([2.0**15, -(2.0**4)])
    for scale in (2.0**16, 2.0**24):
        steps = update(gradient.astype(np.float16), np.float32(scale))
        assert steps.dtype == np.float16
        np.testing.assert_array_equal(steps, -gradient / scale)


@pytest.mark.slow
def test_it_resumes(scaled, tmp_path):
    state, step = start_again(scaled)
    state, _ = step(state, batch(0))
    with Checkpointer(tmp_path) as saver:
        saver.save(1, state, wait=True)
        restored = saver.restore(scaled[0]).state
    state, _ = step(state, batch(1))
    again, _ = step(restored, batch(1))
    assert_equal(host(again.opt_state), host(state.opt_state))
    assert float(again.opt_state.loss_scale) == 2.0**16


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"initial": 1000.0}, r"initial=1000.0\): expected a power of two"),
        ({"factor": 0.5}, "expected a number > 1"),
        ({"initial": 2.0**30}, "expected a number >= 1 and <= "),
        ({"growth_every": 0}, "expected an int >= 1"),
    ],
)
def test_refused(kwargs, message):
    with pytest.raises(ValueError, match=message):
        dynamic_loss_scale(optax.sgd(1.0), "data", **kwargs)


def test_refused_where_it_does_nothing():
    def loss_fn(params, batch, key):
        del key
        return jnp.mean(batch["x"].astype(jnp.bfloat16) @ params["w"].astype(jnp.bfloat16)), {}

    tx = dynamic_loss_scale(optax.chain(mean_gradients("data"), optax.sgd(1.0)), "data")
    state, step = build(loss_fn, tx)
    with pytest.raises(ValueError, match="nothing in the loss is float16"):
        step(state, batch(0))


def test_refused_inside_a_chain():
    tx = optax.chain(dynamic_loss_scale(optax.sgd(1.0), "data"), optax.adam(1.0))
    with pytest.raises(ValueError, match="around the whole chain"):
        check_outermost(jax.eval_shape(tx.init, {"w": jnp.ones(2)}))
