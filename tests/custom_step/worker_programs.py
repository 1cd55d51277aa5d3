"""One small regression in each framework, and its gradient in NumPy, for steps with workers."""

import math

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.training.train_state import TrainState
from rich.console import Console

import jdml
from tests.custom_step.programs import mlp, normal, update

WEIGHTS = [normal(16, 32) / 4, normal(32, 8, seed=1) / 6]
BATCH = 48
SGD = optax.sgd(0.05, momentum=0.9)


def make_batch(step):
    return normal(BATCH, 16, seed=10 + step), normal(BATCH, 8, seed=100 + step)


def loss_fn(predict, batch):
    return jnp.mean((predict(batch[0]) - batch[1]) ** 2)


def numpy_gradient(num_workers):
    """Returns the ``gradient`` of the references in ``tests.aggregate.methods``."""

    def gradient(weights, step, worker):
        x, y = (np.split(a, num_workers)[worker] for a in make_batch(step))
        first, second = map(np.asarray, weights)
        hidden = np.tanh(x @ first)
        error = 2 * (hidden @ second - y) / y.size
        return [x.T @ (error @ second.T * (1 - hidden**2)), hidden.T @ error]

    return gradient


def _numpy_momentum(gradients, trace, params=None):
    trace = jax.tree.map(lambda g, t: g + 0.9 * t, gradients, trace)
    return jax.tree.map(lambda t: -0.05 * t, trace), trace


NUMPY_SGD = optax.GradientTransformation(lambda x: jax.tree.map(np.zeros_like, x), _numpy_momentum)


def pytree(tx):
    """Each framework returns ``(create, step)``. Annotations let FSDP shard such small weights."""

    def create():
        params = [nn.Partitioned(jnp.asarray(w), ("fsdp", None)) for w in WEIGHTS]
        return params, tx.init(params)

    def step(params, opt_state, batch):
        grads = jdml.grad(lambda p: loss_fn(lambda x: mlp([w.value for w in p], x), batch))(params)
        return update(params, opt_state, grads, tx)

    return create, step


class NnxModel(nnx.Module):
    def __init__(self):
        self.first, self.second = (nnx.Param(jnp.asarray(w)) for w in WEIGHTS)
        self.rngs = nnx.Rngs(0)

    def __call__(self, x):
        return mlp([self.first[...], self.second[...]], x)


def with_nnx(tx):
    def create():
        model = NnxModel()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def step(model, optimizer, batch):
        optimizer.update(model, jdml.grad(loss_fn)(model, batch))
        return model, optimizer

    return create, step


class LinenModel(nn.Module):
    @nn.compact
    def __call__(self, x):
        return mlp([self.param(f"w{i}", lambda _, w=w: w) for i, w in enumerate(WEIGHTS)], x)


def with_linen(tx):
    """The second entry is a moving average, which starts as the same arrays as the parameters."""
    apply = LinenModel().apply

    def create():
        params = {"params": {f"w{i}": jnp.asarray(w) for i, w in enumerate(WEIGHTS)}}
        return TrainState.create(apply_fn=apply, params=params, tx=tx), params

    def step(state, average, batch):
        grads = jdml.grad(lambda p: loss_fn(lambda x: apply(p, x), batch))(state.params)
        state = state.apply_gradients(grads=grads)
        return state, optax.incremental_update(state.params, average, 0.5)

    return create, step


class EquinoxModel(eqx.Module):
    weights: list
    activation: object = jnp.tanh
    power: int = 1

    def __call__(self, x):
        return self.activation(x @ self.weights[0]) ** self.power @ self.weights[1]


def with_equinox(tx):
    def create():
        model = EquinoxModel(list(map(jnp.asarray, WEIGHTS)))
        return model, tx.init(eqx.filter(model, eqx.is_array))

    def step(model, opt_state, batch):
        grads = jdml.grad(loss_fn)(model, batch)
        updates, opt_state = tx.update(grads, opt_state, eqx.filter(model, eqx.is_array))
        return eqx.apply_updates(model, updates), opt_state

    return create, step


FRAMEWORKS = {"pytree": pytree, "nnx": with_nnx, "linen": with_linen, "equinox": with_equinox}


def jit(function, mesh, workers="data", **options):
    devices, console = jax.devices()[: math.prod(mesh.values())], Console(quiet=True)
    return jdml.jit(function, mesh, workers=workers, devices=devices, console=console, **options)


def start(tx, mesh, framework=pytree, **options):
    """Returns the step and its initial state."""
    create, function = framework(tx)
    step = jit(function, mesh, **options)
    return step, step.init(create, make_batch(0))


def train(step, state, steps):
    for i in steps:
        state = step(*state, make_batch(i))
    return state


def matrices(tree):
    """Returns the arrays with at least two dims. In a state, the two weights come first."""
    return [np.asarray(x) for x in jax.tree.leaves(tree) if getattr(x, "ndim", 0) > 1]


def assert_weights(tree, expected, tolerance=1e-5):
    """The default tolerance covers another order of summation."""
    for x, y in zip(matrices(tree)[:2], expected, strict=True):
        assert x.shape == y.shape
        np.testing.assert_allclose(x, y, atol=tolerance, rtol=0)


def stack(models):
    return [np.stack(weights) for weights in zip(*models, strict=True)]
