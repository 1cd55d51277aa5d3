"""1-bit Adam in its limit cases, and the bytes of its two phases."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import mean_gradients, one_bit_adam
from jdml.aggregate.one_bit_adam import SIGNS
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.sharding import collectives, make_mesh
from jdml.train import make_step
from tests.aggregate.adam_runs import K, program, train
from tests.train.problems import make_batch


def adam_state(state):
    return state.opt_state[0]


@pytest.mark.slow
def test_warm_up_is_adam_of_the_exact_mean():
    """The results are equal bit for bit, because the programs are the same."""
    schedule = optax.linear_schedule(0.0, 1e-2, 4)
    state, metrics = train(one_bit_adam("data", schedule, 10, weight_decay=0.1), 6)
    adam = optax.chain(mean_gradients("data"), optax.adamw(schedule, weight_decay=0.1))
    expected, _ = train(adam, 6)
    jax.tree.map(np.testing.assert_array_equal, state.params, expected.params)
    assert metrics["branch.one_bit_adam"] == 0
    assert not any(np.any(e) for e in jax.tree.leaves(adam_state(state).residual))


@pytest.mark.slow
def test_the_variance_stays_and_the_momentum_goes_on_after_the_warm_up():
    tx = one_bit_adam("data", 1e-2, 3)
    early, _ = train(tx, 3)
    late, metrics = train(tx, 5)
    jax.tree.map(np.testing.assert_array_equal, adam_state(early).nu, adam_state(late).nu)
    assert metrics["branch.one_bit_adam"] == 1
    assert np.any(adam_state(early).mu["in"]["kernel"] != adam_state(late).mu["in"]["kernel"])
    assert np.any(adam_state(late).residual["in"]["kernel"])


@pytest.mark.slow
def test_residuals_are_per_worker_and_moments_are_not():
    _, problem, init, _ = program(one_bit_adam("data", 1e-2, 3), {"data": 4, "model": 2})
    state = adam_state(init.abstract(problem.params))
    for x, p in zip(jax.tree.leaves(state.residual), jax.tree.leaves(problem.params), strict=True):
        assert x.shape == (4, *p.shape)
    for moment in (state.mu, state.nu):
        for x, p in zip(jax.tree.leaves(moment), jax.tree.leaves(problem.params), strict=True):
            assert x.shape == p.shape


def quadratic(codec, dead):
    """The parameters' changes in steps on a block in which some elements never have a gradient."""
    mesh = make_mesh({"data": K}, devices=jax.devices()[:K])

    def loss_fn(p, batch, key):
        return jnp.mean(jnp.where(dead, 0, p["w"] - batch) ** 2), {}

    init, step = make_step(loss_fn, one_bit_adam("data", 1e-2, 2, codec=codec), mesh)
    state = init({"w": jnp.zeros(dead.shape)}, 0)
    for i in range(6):
        batch = jax.random.normal(jax.random.key(i), (K, *dead.shape)) + 1
        state, _ = step(state, batch)
    return np.asarray(state.params["w"])


@pytest.mark.slow
def test_an_element_without_variance_stays_where_it_is():
    """The codec decodes all elements to one magnitude, also those without momentum."""
    dead = np.arange(64) % 3 == 0
    moved = quadratic(SIGNS, dead)
    assert not moved[dead].any()
    assert np.isfinite(moved).all()
    assert moved[~dead].all()
    assert np.abs(moved).max() < 0.2


@pytest.mark.slow
def test_sends_floats_in_the_warm_up_and_bytes_after_it():
    shape = {"data": 4, "model": 2}
    tx = one_bit_adam("data", 1e-2, 3, codec=error_feedback(int8(16)))
    mesh, problem, init, step = program(tx, shape)
    compiled = step.lower(init.abstract(problem.params), make_batch(0)).compile()
    found = [c for c in collectives(compiled, mesh) if c.axes == ("data",) and c.payload_bytes > 8]
    assert all(c.conditional for c in found)
    exact = [c for c in found if c.kind == "all-reduce"]
    coded = [c for c in found if c.kind != "all-reduce"]
    assert sorted({c.kind for c in coded}) == ["all-gather", "all-to-all"]
    assert all(set(c.dtypes) <= {"u8", "s8"} for c in coded)
    # A device sends its part of the leaves that the model axis divides, which are all but the
    # scale.
    part = (8 * 16 + 16 + 16 * 4) // shape["model"] + 1
    assert sum(c.payload_bytes for c in exact) == 4 * part
    assert sum(c.sent_bytes for c in coded) < 0.6 * sum(c.sent_bytes for c in exact)


def test_refuses_what_cannot_work():
    for bad in (0, 2.5, True):
        with pytest.raises(ValueError, match="warmup_steps="):
            one_bit_adam("data", 1e-3, bad)
    with pytest.raises(ValueError, match=r"b1=1.0"):
        one_bit_adam("data", 1e-3, 5, b1=1.0)
    with pytest.raises(ValueError, match=r"b2=-0.1"):
        one_bit_adam("data", 1e-3, 5, b2=-0.1)
    with pytest.raises(ValueError, match="eps="):
        one_bit_adam("data", 1e-3, 5, eps=-1)
    with pytest.raises(ValueError, match="weight_decay="):
        one_bit_adam("data", 1e-3, 5, weight_decay=float("nan"))
    with pytest.raises(ValueError, match="one_bit_adam: topology="):
        one_bit_adam("data", 1e-3, 5, topology="star")
    with pytest.raises(ValueError, match="one_bit_adam: codec="):
        one_bit_adam("data", 1e-3, 5, codec=int8)
