"""Small programs for one device, in each framework, with batch statistics and dropout."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from rich.console import Console

import jdml

WIDTH = 256  # so that fsdp shards the kernels


def batch_at(number, rows=16):
    random = np.random.default_rng(number)
    x = random.normal(size=(rows, WIDTH)).astype(np.float32)
    return {"x": x, "y": np.tanh(x[:, :8])}


def make(program, optimizer=None, **options):
    options.setdefault("console", Console(quiet=True))
    optimizer = optimizer or optax.sgd(0.1, momentum=0.9)
    return jdml.Trainer(program.create, program.loss_fn, optimizer, batch_at(0), **options)


def error(outputs, batch):
    return jnp.mean((outputs - batch["y"]) ** 2)


class Program(NamedTuple):
    """``alone(optimizer, batches)`` is the framework's own loop, and returns losses and model."""

    create: Callable[[], Any]
    loss_fn: Callable[..., Any]
    alone: Callable[..., Any] | None = None


class NnxNet(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.up = nnx.Linear(WIDTH, WIDTH, rngs=rngs)
        self.norm = nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs)
        self.drop = nnx.Dropout(0.3, rngs=rngs)
        self.head = nnx.Linear(WIDTH, 8, rngs=rngs)
        self.ramp = jnp.linspace(0, 1, WIDTH)  # a plain array, which is not trained

    def __call__(self, x):
        return self.head(self.drop(jnp.tanh(self.norm(self.up(x)) + self.ramp)))


def nnx_loss(model, batch):
    return error(model(batch["x"]), batch)


def nnx_alone(tx, batches):
    @nnx.jit
    def step(model, optimizer, batch):
        loss, gradients = nnx.value_and_grad(nnx_loss)(model, batch)
        optimizer.update(model, gradients)
        return loss

    model = NnxNet()
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    return [step(model, optimizer, batch) for batch in batches], model


class LinenNet(nn.Module):
    @nn.compact
    def __call__(self, x, training):
        x = nn.BatchNorm(use_running_average=not training, momentum=0.5)(nn.Dense(WIDTH)(x))
        return nn.Dense(8)(jnp.tanh(x))


def linen_create():
    return LinenNet().init(jax.random.key(0), np.zeros((1, WIDTH), np.float32), False)


def linen_loss(variables, batch, training):
    outputs, updates = LinenNet().apply(variables, batch["x"], training, mutable=["batch_stats"])
    return error(outputs, batch), {"mean": outputs.mean()}, variables | updates


def linen_alone(tx, batches):
    @jax.jit
    def step(variables, opt_state, batch):
        def of_params(params):
            loss, _, new = linen_loss(variables | {"params": params}, batch, True)
            return loss, new

        (loss, new), gradients = jax.value_and_grad(of_params, has_aux=True)(variables["params"])
        updates, opt_state = tx.update(gradients, opt_state)
        return new | {"params": optax.apply_updates(new["params"], updates)}, opt_state, loss

    return loop(step, jax.jit(linen_create)(), lambda model: tx.init(model["params"]), batches)


class EquinoxNet(eqx.Module):
    up: eqx.nn.Linear
    norm: eqx.nn.BatchNorm
    activation: Callable
    head: eqx.nn.Linear

    def __init__(self):
        self.up = eqx.nn.Linear(WIDTH, WIDTH, key=jax.random.key(0))
        self.norm = eqx.nn.BatchNorm(WIDTH, "samples", momentum=0.5, mode="batch")
        self.activation = lambda x: jnp.tanh(x)
        self.head = eqx.nn.Linear(WIDTH, 8, key=jax.random.key(1))

    def __call__(self, x, state):
        x, state = self.norm(self.up(x), state)
        return self.head(self.activation(x)), state


def equinox_loss(pair, batch):
    model, state = pair
    outputs, state = jax.vmap(model, (0, None), (0, None), "samples")(batch["x"], state)
    return error(outputs, batch), {}, (model, state)


def equinox_alone(tx, batches):
    @eqx.filter_jit
    def step(pair, opt_state, batch):
        def of_model(model):
            loss, _, (_, state) = equinox_loss((model, pair[1]), batch)
            return loss, state

        (loss, state), gradients = eqx.filter_value_and_grad(of_model, has_aux=True)(pair[0])
        updates, opt_state = tx.update(gradients, opt_state)
        return (eqx.apply_updates(pair[0], updates), state), opt_state, loss

    pair = eqx.nn.make_with_state(EquinoxNet)()
    return loop(step, pair, lambda pair: tx.init(eqx.filter(pair[0], eqx.is_array)), batches)


def tree_create():
    """NumPy's float64, and a Python float."""
    random = np.random.default_rng(0)
    return {"w": random.normal(size=(WIDTH, WIDTH)) / 16, "temperature": 2.0}


def contrastive_loss(params, batch):
    scores = (batch["x"] @ params["w"]) @ batch["x"].T / (16 * params["temperature"])
    return -jnp.mean(jnp.diag(jax.nn.log_softmax(scores)))


def tree_alone(tx, batches):
    @jax.jit
    def step(params, opt_state, batch):
        loss, gradients = jax.value_and_grad(contrastive_loss)(params, batch)
        updates, opt_state = tx.update(gradients, opt_state)
        return optax.apply_updates(params, updates), opt_state, loss

    return loop(step, jax.tree.map(jnp.float32, tree_create()), tx.init, batches)


def loop(step, model, init, batches):
    opt_state, losses = init(model), []
    for batch in batches:
        model, opt_state, loss = step(model, opt_state, batch)
        losses.append(loss)
    return losses, model


NNX = Program(NnxNet, nnx_loss, nnx_alone)
LINEN = Program(linen_create, linen_loss, linen_alone)
EQUINOX = Program(
    functools.partial(eqx.nn.make_with_state(EquinoxNet)), equinox_loss, equinox_alone
)
CONTRASTIVE = Program(tree_create(), contrastive_loss, tree_alone)
LINEAR = Program(
    lambda: {"w": jnp.zeros((WIDTH, 8)), "b": jnp.ones(8)},
    lambda params, batch: error(batch["x"] @ params["w"] + params["b"], batch),
)


def arrays_of(model, with_keys=True):
    """The model's arrays on the host, with the bits of its random keys."""
    tree = nnx.state(model) if isinstance(model, nnx.Module) else model
    arrays = [x for x in jax.tree.leaves(tree) if hasattr(x, "dtype")]
    is_key = lambda x: jnp.issubdtype(x.dtype, jax.dtypes.prng_key)  # noqa: E731
    return [
        np.asarray(jax.random.key_data(x) if is_key(x) else x)
        for x in arrays
        if with_keys or not is_key(x)
    ]


def assert_same(model, expected, atol=2e-5, with_keys=True):
    for found, wanted in zip(
        arrays_of(model, with_keys), arrays_of(expected, with_keys), strict=True
    ):
        np.testing.assert_allclose(found, wanted, atol=atol)
