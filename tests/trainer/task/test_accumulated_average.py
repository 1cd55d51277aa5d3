"""``ema=`` averages over the updates of the weights, also if the Optax chain accumulates them."""

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.aggregate import mean_gradients
from tests.trainer.programs import assert_same
from tests.trainer.small_models import X, linear, squares, trainer_of

pytestmark = pytest.mark.slow

SGD, DECAY = optax.sgd(0.1), 0.3


def every(k, tx=SGD):
    return optax.MultiSteps(tx, k).gradient_transformation()


# Each chain, with the steps after which it updates the weights.
CHAINS = {
    "schedule": (optax.chain(optax.clip(9.0), every(lambda n: n + 1)), [1, 3, 6]),
    "nested": (every(2, every(2)), [4, 8]),
    "workers": (optax.chain(mean_gradients("data"), every(2)), [2, 4, 6, 8]),
    "apply_every": (optax.chain(SGD, optax.apply_every(3)), [3, 6]),
}


@pytest.mark.parametrize("name", CHAINS)
def test_weights_and_statistics_move_once_per_update(name, tmp_path):
    def create():
        return nnx.Sequential(linear(), nnx.BatchNorm(4, momentum=0.5, rngs=nnx.Rngs(0)))

    tx, updates = CHAINS[name]
    trainer, expected = trainer_of(create(), squares, tx, ema=DECAY), create()
    for step in range(1, updates[-1] + 2):
        trainer.step(X * step)
        if step in updates:
            t = updates.index(step) + 1
            rate = 1 - min(DECAY, (1 + t) / (10 + t))
            expected = optax.incremental_update(jax.device_get(trainer.model), expected, rate)
            assert_same(trainer.ema_model, expected)
        assert_same(nnx.state(trainer.ema_model, nnx.Param), nnx.state(expected, nnx.Param))
    trainer.save(tmp_path)
    assert_same(jdml.load(create, tmp_path), trainer.ema_model)


@pytest.mark.parametrize(("other", "num_updates"), [(optax.set_to_zero(), 2), (SGD, 4)])
def test_groups_of_weights_have_an_update_if_any_has_one(other, num_updates):
    tx = optax.partition({"a": every(2), "b": other}, {"a": "a", "b": "b"})
    weights = {"a": np.float32(0), "b": np.float32(0)}
    trainer = trainer_of(weights, lambda w, x: (w["a"] + w["b"] + x).mean(), tx, ema=0.1)
    expected = weights
    for step in range(1, 5):
        trainer.step(X)
        if step % (4 // num_updates) == 0:
            expected = optax.incremental_update(jax.device_get(trainer.model), expected, 0.9)
    assert_same(trainer.ema_model, expected)
