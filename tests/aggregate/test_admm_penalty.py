"""``consensus_admm`` without ``rho``: the penalty that it chooses, and the solutions it reaches."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import consensus_admm, prox_box, prox_l1, prox_l2
from jdml.communicate import codecs, error_feedback
from jdml.sharding import collectives, make_mesh
from jdml.train import make_step

K, N, D = 4, 20, 5
_RANDOM = np.random.default_rng(0)
# Each worker has features of other scales, and other true weights.
X = _RANDOM.normal(size=(K, N, D)) * _RANDOM.uniform(0.4, 1.6, (K, 1, D))
Y = np.einsum("knd,kd->kn", X, _RANDOM.normal([1.5, -2, 0, 0, 0.7], 0.5, (K, D)))
RIDGE = 2.0


def squared_error(w, x, y):
    return jnp.mean((x @ w - y) ** 2) / 2


def slope_at(w):
    """The gradient of the sum of the workers' squared errors."""
    return np.einsum("kni,kn->i", X, X @ w - Y) / N


def run(tx, steps, gradient=None, start=None):
    """The states of the first worker after every step; ``gradient`` gets step, worker, weights."""
    start = jnp.zeros(D) if start is None else start
    x, y = jnp.float32(X), jnp.float32(Y)
    gradient = gradient or (lambda _, k, w: jax.grad(squared_error)(w, x[k], y[k]))

    def worker(k):
        def step(carry, number):
            updates, state = tx.update(gradient(number, k, carry[0]), carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), state

        return jax.lax.scan(step, (start, tx.init(start)), jnp.arange(steps))[1]

    states = jax.jit(jax.vmap(worker, axis_name="data"))(jnp.arange(K))
    return jax.tree.map(lambda x: np.asarray(x)[0], states)


def test_with_sgd_it_is_linearized_admm():
    """Compared with NumPy, from the second round on; the first has no penalty."""
    prox = prox_l2(RIDGE)
    states = run(consensus_admm(optax.sgd(0.02), "data", every=4, prox=prox), 12)
    z, u, rho = np.zeros(D), np.zeros((K, D)), 0.0
    for _ in range(3):
        x = np.tile(z, (K, 1))
        for _ in range(4):
            slopes = np.einsum("kni,kn->ki", X, np.einsum("kni,ki->kn", X, x) - Y) / N
            x -= 0.02 * (slopes + rho * u)
        z = (x + u).mean(0) / (1 + RIDGE / (K * rho) if rho else 1)
        u, rho = u + x - z, 1 / (4 * 4 * 0.02)
    np.testing.assert_allclose(states.metrics["admm_rho"], [0] * 3 + [rho] * 9, rtol=1e-5)
    np.testing.assert_allclose(states.z[-1], z, atol=1e-6)


NOISE = np.float32(_RANDOM.normal(size=(160, K, 1024)))
A_TENTH = np.arange(1024) < 100


def noise(number, k, w):
    """It hides a small slope in a tenth of the weights."""
    return jnp.asarray(NOISE)[number, k] + 0.3 * A_TENTH


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inner", "prox", "rate"),
    [
        (optax.sgd(0.01, momentum=0.9), None, 0.01 / (1 - 0.9)),
        (optax.adam(0.01), None, 0.01),  # the noise has the size 1
        (optax.sgd(0.01), prox_l1(1.0), 0.01),  # most of z stays at 0
        (optax.chain(optax.sgd(0.01), optax.scale(A_TENTH)), None, 0.01),
    ],
    ids=["momentum", "adam", "sparse", "frozen"],
)
def test_noise_does_not_mislead_the_rule(inner, prox, rate):
    states = run(consensus_admm(inner, "data", every=8, prox=prox), 160, noise, jnp.zeros(1024))
    # The correction for momentum is approximate, and Adam's first steps are its largest.
    assert (
        0.6
        < 4 * 8 * rate * np.median(states.rho / states.chosen.factor / states.chosen.boost)
        < 1.2
    )
    assert np.median(states.chosen.factor) == (4 if prox else 1)  # the duals balance g


@pytest.mark.parametrize(
    ("slope", "drift", "factor", "relaxation"),
    [(0, 0, 1, 1), (3, 0, 1, 1.3), (0, 3, 4, 1)],
    ids=["noise", "a common slope", "drift"],
)
@pytest.mark.slow
def test_the_choices_follow_how_the_workers_move(slope, drift, factor, relaxation):
    def gradient(number, k, w):
        return jnp.asarray(NOISE)[number, k] + slope + drift * (k - (K - 1) / 2)

    states = run(consensus_admm(optax.sgd(0.01), "data", every=8), 160, gradient, jnp.zeros(1024))
    assert states.chosen.factor[-1] == factor
    assert 1 + states.chosen.extra_relaxation[-1] == pytest.approx(relaxation, abs=0.02)


@pytest.mark.slow
def test_with_drift_the_penalty_follows_a_falling_learning_rate():
    inner = optax.sgd(lambda step: jnp.where(step < 40, 0.01, 0.002))
    states = run(consensus_admm(inner, "data", every=8), 160, lambda _, k, w: 0 * w + k)
    assert states.rho[-1] == pytest.approx(1 / (8 * 0.002), rel=0.01)


@pytest.mark.slow
def test_a_penalty_that_keeps_jumping_does_not_amplify_rounding_errors(monkeypatch):
    def alternate(state, rho, *_):
        return jnp.where(rho == 1, 10.0, 1.0), state

    monkeypatch.setitem(consensus_admm.__wrapped__.__globals__, "choose_penalty", alternate)
    z = run(consensus_admm(optax.sgd(0.02), "data", every=4), 2000).z[-1]
    np.testing.assert_allclose(slope_at(z), 0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("momentum", "share"), [(None, 0), (1e-9, 1)])
def test_under_drift_only_momentum_gets_the_whole_penalty(momentum, share):
    """Without that damping, a network with a high constant rate fell back to chance."""
    tx = consensus_admm(optax.sgd(0.01, momentum), "data", every=8)
    state = tx.init(jnp.zeros(1))
    state = state._replace(rho=jnp.float32(2), chosen=state.chosen._replace(factor=jnp.float32(4)))
    update = jax.vmap(lambda x: tx.update(0 * x, state, x)[0], axis_name="data")
    np.testing.assert_allclose(update(jnp.array([[1.0], [-1.0]]))[0], -0.02 * share, atol=1e-7)


@pytest.mark.slow
def test_a_learning_rate_near_its_limit_is_not_over_relaxed():
    tx = consensus_admm(optax.sgd(1.9), "data")
    states = run(tx, 100, lambda number, k, w: w - 1)
    np.testing.assert_allclose(states.z[-1], 1, atol=1e-4)


INNER = {
    "sgd": optax.sgd(0.1),
    "warm-up and decay to 0": optax.sgd(optax.warmup_cosine_decay_schedule(0, 0.02, 99, 1900), 0.9),
    "a second start": optax.sgd(lambda i: 0.1 * (1 - i % 400 / 399) ** 2),
    "adam": optax.adam(optax.linear_schedule(0.05, 0, 2000)),
    "clipped": optax.chain(optax.clip_by_global_norm(0.05), optax.sgd(0.1)),
}


@pytest.mark.slow
@pytest.mark.each_value
@pytest.mark.parametrize("every", [1, 8])
@pytest.mark.parametrize("inner", INNER)
def test_ridge_with_unlike_data_reaches_the_closed_form(inner, every):
    z = run(consensus_admm(INNER[inner], "data", every=every, prox=prox_l2(RIDGE)), 2000).z[-1]
    np.testing.assert_allclose(slope_at(z) + RIDGE * z, 0, atol=1e-4)


@pytest.mark.slow
def test_the_lasso_and_a_box_meet_their_optimality_conditions():
    z = run(consensus_admm(optax.sgd(0.1), "data", prox=prox_l1(2.0)), 500).z[-1]
    assert 0 < np.sum(z == 0) < D
    shrunk = np.sign(v := z - slope_at(z)) * np.maximum(abs(v) - 2.0, 0)
    np.testing.assert_allclose(z, shrunk, atol=1e-4)
    z = run(consensus_admm(optax.sgd(0.1), "data", every=8, prox=prox_box(-1, 1)), 800).z[-1]
    assert 0 < np.sum(abs(z) == 1) < D
    np.testing.assert_allclose(z, np.clip(z - slope_at(z), -1, 1), atol=1e-4)


@pytest.mark.slow
def test_gradients_of_zero_and_skipped_steps_leave_the_penalty_alone():
    def gradient(number, k, w):
        return jnp.select([number < 8, number == 11], [0 * w, jnp.nan * w], w - k)

    inner = optax.apply_if_finite(optax.sgd(0.1), 5)
    states = run(consensus_admm(inner, "data", every=2), 16, gradient)
    np.testing.assert_allclose(states.rho, [0] * 9 + [1 / (4 * 2 * 0.1)] * 7, rtol=1e-5)
    assert np.isfinite(states.z).all()


@pytest.mark.parametrize(
    "option", [{"adaptive": True}, {"restart_inner": True}, {"from_consensus": False}]
)
def test_the_options_for_a_solver_start_from_a_penalty_of_1(option):
    state = consensus_admm(optax.sgd(0.1), "data", **option).init(jnp.zeros(D))
    assert (state.rho, state.chosen) == (1, None)


@pytest.mark.slow
def test_sharded_bfloat16_weights_with_a_codec_exchange_only_in_rounds():
    def loss_fn(w, batch, key):
        return squared_error(w, batch[0], batch[1]), {}

    mesh, codec = make_mesh({"data": K, "model": 2}), error_feedback(codecs.int8())
    tx = consensus_admm(optax.sgd(0.1), "data", every=4, prox=prox_l2(RIDGE), codec=codec)
    init, step = make_step(loss_fn, tx, mesh, specs=jax.P(None, "model"), local_steps=True)
    state = init(jnp.zeros((D, 2), jnp.bfloat16), 0)
    batch = np.float32(X.reshape(-1, D)), np.float32(Y.reshape(-1, 1))
    found = collectives(step.lower(state, batch).compile(), mesh)
    assert all(x.conditional for x in found if "data" in x.axes)
    for _ in range(160):
        state, _ = jax.block_until_ready(step(state, batch))
    # The loss is the mean of two equal columns, so the ridge weighs twice as much.
    curvature = np.einsum("kni,knj->ij", X, X) / N + 2 * RIDGE * np.eye(D)
    exact = np.linalg.solve(curvature, -slope_at(np.zeros(D)))
    # A step is lost if it is below half of bfloat16's spacing, 2^-8 near 1.
    np.testing.assert_allclose(np.float32(state.opt_state.z).T, [exact, exact], atol=0.04)
