"""The prediction of ADMM's stability, against the matrix of its recurrence."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate.admm_stability import GivenPenalty, has_hidden_layer, predict_instability

RATE, MOMENTUM = 0.03, 0.9
SGD = optax.sgd(RATE, MOMENTUM)
PENALTY = GivenPenalty(SGD, 0.1, 3, 1.0, False, False, False, 1e-4, 1e-3)
PARAMS = {"bias": jax.ShapeDtypeStruct((4,), "f"), "kernel": jax.ShapeDtypeStruct((8, 4), "f")}


def predict(**changes):
    return predict_instability(dataclasses.replace(PENALTY, **changes), PARAMS)


def count_steps_by_matrix(penalty: GivenPenalty) -> int | None:
    """The first step with |d| > 1000, for (d, momentum, u) at the curvature 0.01."""
    rho, pull = penalty.rho, penalty.rho + 0.01
    step = [[1 - RATE * pull, -RATE * MOMENTUM, -RATE * rho], [pull, MOMENTUM, rho], [0, 0, 1]]
    end = np.diag([1.0 - penalty.from_consensus, 1.0 - penalty.restart_inner, 1.0])
    end[2, 0] = penalty.over_relaxation
    values = np.array([1.0, 0, 0])
    for number in range(1, 1001):
        values = step @ values
        if abs(values[0]) > 1000:
            return number
        if number % penalty.every == 0:
            values = end @ values
    return None


@pytest.mark.quick("short rounds")
@pytest.mark.parametrize(
    ("changes", "is_unstable"),
    [
        pytest.param({}, True, id="short rounds"),
        pytest.param({"every": 10}, False, id="long rounds"),
        pytest.param({"every": 8}, False, id="too slow to matter"),
        pytest.param({"every": 8, "rho": 1.0, "over_relaxation": 1.8}, True, id="relaxed"),
        pytest.param({"from_consensus": True}, False, id="from the consensus"),
        pytest.param({"from_consensus": True, "rho": 200.0}, True, id="overshooting"),
        pytest.param({"restart_inner": True}, False, id="restarted"),
    ],
)
def test_the_growth_is_that_of_the_recurrence(changes, is_unstable):
    expected = count_steps_by_matrix(dataclasses.replace(PENALTY, **changes))
    assert (expected is not None) == is_unstable
    found = predict(**changes)
    assert (found and found.num_steps) == expected


@pytest.mark.slow
def test_only_a_large_penalty_is_unstable_for_any_loss():
    assert not predict().holds_for_any_loss
    assert predict(inner=optax.sgd(0.1), rho=25.0).holds_for_any_loss


@pytest.mark.slow
def test_schedules_and_masks_count():
    labels = {"bias": "adam", "kernel": "sgd"}
    by_label = optax.partition({"adam": optax.adam(0.1), "sgd": SGD}, labels)
    injected = optax.inject_hyperparams(optax.sgd)(RATE, MOMENTUM)
    assert predict(inner=by_label) == predict(inner=injected) == predict()
    assert predict(inner=optax.sgd(optax.linear_schedule(RATE, 0, 100), MOMENTUM)) is None
    assert predict(inner=optax.chain(optax.add_decayed_weights(0.5), SGD)) is None


@pytest.mark.slow
def test_other_optimizers_get_no_prediction_and_see_no_steps():
    calls = []

    def log(updates, params):
        jax.debug.callback(calls.append, updates)
        return updates

    def share(updates, params):
        return jax.lax.pmean(updates, "model")

    for inner in (
        optax.adam(10.0),
        optax.chain(optax.clip(1e4), SGD),
        optax.lbfgs(),
        optax.chain(optax.stateless(log), SGD),
        optax.chain(optax.stateless(share), SGD),
    ):
        assert predict(inner=inner) is None
    jax.effects_barrier()
    assert not calls


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (lambda a, b, x: jnp.sum(jnp.tanh(x @ a) @ b), True),
        (lambda a, b, x: jnp.sum(jnp.convolve(x[0] * b, b)), True),
        (lambda a, b, x: jnp.sum(jnp.square(x @ a + b)), False),
        (lambda a, b, x: (x @ b) @ (x @ b) + b @ b, False),
    ],
)
def test_hidden_layers_are_found_in_the_gradients_of_workers(loss, expected):
    arguments = np.ones((2, 4, 4), "f"), np.ones((2, 4), "f"), np.ones((2, 8, 4), "f")
    jaxpr = jax.make_jaxpr(jax.vmap(jax.value_and_grad(loss, (0, 1))))(*arguments)
    assert has_hidden_layer(jaxpr, [0, 1]) == expected
