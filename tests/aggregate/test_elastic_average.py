"""Elastic averaging: symmetry of the elastic force, and stability."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import elastic_average
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, make_step

K = 4


def built(tx, slope=0.0, **momentum):
    mesh = make_mesh({"data": K}, devices=jax.devices()[:K])

    def loss_fn(params, batch, key):
        return jnp.sum((params["w"] - batch) ** 2) / 2, {}

    return make_step(
        loss_fn, optax.chain(optax.sgd(slope, **momentum), tx), mesh, separate_models=True
    )


def run(tx, num_steps, slope=0.0, **momentum):
    init, step = built(tx, slope, **momentum)
    state = init({"w": jnp.zeros(1)}, 0)
    history = []
    for _ in range(num_steps):
        state, _ = step(state, np.arange(K, dtype=np.float32)[:, None])
        history.append(
            (np.asarray(state.params["w"])[:, 0], float(state.opt_state[1].center["w"][0]))
        )
    return history


def test_without_gradients_the_spring_moves_both_ends_alike():
    """Workers move by alpha of their distance, and the center by the sum of these differences."""
    history = run(elastic_average("data", 1, 0.1), 6, slope=0.5)
    for (x, c), (x_next, c_next) in itertools.pairwise(history):
        gradient_part = -0.5 * (x - np.arange(K))
        np.testing.assert_allclose(x_next, x + gradient_part - 0.1 * (x - c), rtol=1e-5)
        np.testing.assert_allclose(c_next, c + 0.1 * np.sum(x - c), rtol=1e-5)


@pytest.mark.slow
def test_with_momentum_the_force_acts_on_the_parameters_not_on_the_look_ahead_point():
    """EAMSGD as in the paper, worker by worker."""
    rate, delta, alpha = 0.5, 0.9, 0.9 / K
    history = run(elastic_average("data", 1, alpha, momentum=delta), 12, rate)
    x, v, c = np.zeros(K), np.zeros(K), 0.0
    for ahead, center in history:
        v = delta * v - rate * (x + delta * v - np.arange(K))
        x, c = x + v - alpha * (x - c), c + alpha * np.sum(x - c)
        np.testing.assert_allclose(ahead, x + delta * v, rtol=1e-5, atol=1e-6)
        np.testing.assert_allclose(center, c, rtol=1e-5, atol=1e-6)


def test_a_checkpoint_without_a_velocity_opens(tmp_path):
    init, step = built(elastic_average("data", 1, 0.2, momentum=0.9), 0.1)
    params = {"w": jnp.zeros(1)}
    state, _ = step(init(params, 0), np.arange(K, dtype=np.float32)[:, None])
    sgd, elastic = state.opt_state
    with Checkpointer(tmp_path) as checkpoints:
        checkpoints.save(1, state._replace(opt_state=(sgd, elastic._replace(velocity=()))))
        with pytest.warns(UserWarning, match="initialized in its state: 'velocity'"):
            restored = checkpoints.restore(init.abstract(params)).state
    center = restored.opt_state[1].center["w"]
    np.testing.assert_array_equal(center, elastic.center["w"])
    np.testing.assert_array_equal(restored.opt_state[1].velocity["w"], np.zeros((K, 1)))
    np.testing.assert_array_equal(restored.params["w"], state.params["w"])


def test_refuses_what_cannot_work():
    with pytest.raises(ValueError, match="int >= 1"):
        elastic_average("data", 0, 0.1)
    for alpha in (0.0, 1.0, float("nan")):
        with pytest.raises(ValueError, match="> 0 and < 1"):
            elastic_average("data", 1, alpha)
    with pytest.raises(ValueError, match=">= 0 and < 1"):
        elastic_average("data", 1, 0.1, momentum=1.0)
    with pytest.raises(ValueError, match="unstable for alpha >= 2 / 4"):
        run(elastic_average("data", 1, 0.5), 1)


@pytest.mark.slow
def test_a_checkpoint_with_a_velocity_opens_without_momentum(tmp_path):
    init, step = built(elastic_average("data", 1, 0.2), 0.1, momentum=0.9, nesterov=True)
    params = {"w": jnp.zeros(1)}
    state, _ = step(init(params, 0), np.arange(K, dtype=np.float32)[:, None])
    sgd, elastic = state.opt_state
    with Checkpointer(tmp_path) as checkpoints:
        released = elastic._replace(velocity=state.params)
        checkpoints.save(1, state._replace(opt_state=(sgd, released)))
        with pytest.warns(UserWarning, match="left out of its state: 'velocity'"):
            restored = checkpoints.restore(init.abstract(params)).state
    jax.tree.map(np.testing.assert_array_equal, restored.opt_state, state.opt_state)
