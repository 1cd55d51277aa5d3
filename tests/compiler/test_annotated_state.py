"""Both entry points shard an annotated variable that is no parameter, with and without rules."""

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.sharding import Rules
from tests.trainer.programs import assert_same
from tests.trainer.small_models import X, trainer_of

pytestmark = pytest.mark.slow

MESH = {"data": 2, "model": 2}
NAMES = pytest.mark.parametrize(("name", "rules"), [("model", None), ("rows", Rules(rows="model"))])


class Queue(nnx.Module):
    def __init__(self, name):
        self.kernel = nnx.Param(np.eye(4, dtype=np.float32), out_sharding=(None, None))
        self.queue = nnx.Variable(np.ones((16, 4), np.float32), out_sharding=(name, None))


def loss_fn(model, x):
    y = x @ model.kernel[...]
    loss = ((y @ model.queue[...].T) ** 2).mean()
    model.queue[...] = jax.numpy.concatenate([model.queue[len(y) :], y])
    return loss


def train_step(model, x, grad=nnx.grad):
    gradients = grad(loss_fn)(model, x)
    model.kernel[...] -= 0.1 * gradients["kernel"][...]


def assert_is_sharded_and_plain(model, name):
    assert model.queue[...].addressable_shards[0].data.shape == (8, 4)
    with nnx.use_eager_sharding(False):
        expected = jax.tree.map(jax.numpy.asarray, Queue(name))
        for _ in range(2):
            train_step(expected, X)
    assert_same(jax.tree.leaves(model), jax.tree.leaves(expected))


@NAMES
def test_in_a_custom_step(name, rules):
    step = jdml.jit(lambda model, x: train_step(model, x, jdml.grad), MESH, rules=rules)
    model = step.init(lambda: Queue(name), X)
    for _ in range(2):
        step(model, X)
    assert_is_sharded_and_plain(model, name)


@NAMES
def test_in_the_trainer(name, rules, tmp_path):
    def make_trainer():
        ema = 0.9 if rules else None
        return trainer_of(
            lambda: Queue(name), loss_fn, optax.sgd(0.1), mesh=MESH, rules=rules, ema=ema
        )

    first, second = make_trainer(), make_trainer()
    first.step(X)
    first.save(tmp_path)
    second.restore(tmp_path)
    second.step(X)
    assert_is_sharded_and_plain(second.model, name)
    assert second.evaluate(X)["loss"] > 0
