"""The forecast of a method's exchanges, beside the branches that its steps then take."""

import jax
import numpy as np
import optax
import pytest

from jdml import aggregate
from jdml.communicate import post_local
from jdml.communicate.codecs import int8
from jdml.sharding import make_mesh
from jdml.train import make_step
from jdml.train.step.round_forecast import make_forecast

pytestmark = pytest.mark.slow

SGD = optax.sgd(0.1)
METHODS = {
    "schedule": optax.chain(SGD, aggregate.average_params("data", post_local(3, 5), codec=int8())),
    "admm": aggregate.consensus_admm(optax.adamw(0.1), "data", every=5),
    "bmuf": optax.chain(SGD, aggregate.bmuf("data", every=5)),
    "streaming": optax.chain(
        SGD, aggregate.streaming_diloco("data", every=9, outer=SGD, num_fragments=2, delay=1)
    ),
}


def build(optimizer, **options):
    def loss_fn(w, x, key):
        return ((w["a"] + w["b"] - x) ** 2).mean(), {}

    init, step = make_step(loss_fn, optimizer, make_mesh({"data": -1}), local_steps=True, **options)
    return init({"a": np.zeros(4, "f"), "b": np.zeros(4, "f")}), step


@pytest.mark.parametrize("name", METHODS)
def test_the_forecast_from_inside_a_round_is_exact(name):
    (state, step), batches = build(METHODS[name], steps_per_call=2), np.ones((2, 8, 4), "f")
    state, metrics = jax.block_until_ready(step(state, batches))
    names = [x for x in metrics if x.startswith("branch.")]
    branches = [(x.removeprefix("branch."), 1) for x in names]
    forecast, taken = make_forecast(step.function, branches, 2)(state), []
    for _ in range(12):
        state, metrics = jax.block_until_ready(step(state, batches))
        taken.append(any(np.asarray(metrics[x]).any() for x in names))
    assert forecast[:12].tolist() == taken
    assert 0 < sum(taken) < 12


@pytest.mark.parametrize("source", ["loss", "key"])
def test_rounds_that_depend_on_the_loss_or_the_key_have_no_forecast(source):
    rounds = aggregate.average_params("data", 2)

    def update(updates, state, params, *, value, **extra):
        skips = value > 1 if source == "loss" else jax.random.bernoulli(extra["wire"].key)
        state = state._replace(steps=state.steps + skips.astype(int))
        return rounds.update(updates, state, params, **extra)

    _, step = build(optax.chain(SGD, optax.GradientTransformationExtraArgs(rounds.init, update)))
    assert make_forecast(step.function, [("average_params", 1)], 1) is None
