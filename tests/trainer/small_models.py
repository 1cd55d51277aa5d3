"""Small NNX models of four features, and a ``Trainer`` for them on two devices."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from rich.console import Console

import jdml

X = np.random.default_rng(0).normal(size=(8, 4)).astype(np.float32)
SGD = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.1))


def trainer_of(model, loss_fn, tx=SGD, batch=X, **options):
    options.setdefault("mesh", {"data": 2})
    return jdml.Trainer(model, loss_fn, tx, batch, console=Console(quiet=True), **options)


def squares(model, x):
    return jnp.mean(model(x) ** 2)


def linear():
    return nnx.Linear(4, 4, rngs=nnx.Rngs(0))


class Pair(nnx.Module):
    """A momentum teacher, and a running mean that starts as the integer 0."""

    def __init__(self):
        self.student, self.teacher = nnx.Param(jnp.eye(4)), nnx.Param(jnp.zeros((4, 4)))
        self.size = nnx.Variable(0)

    def __call__(self, x):
        self.teacher[...] = jax.lax.stop_gradient(0.9 * self.teacher + 0.1 * self.student)
        self.size.set_value(0.5 * self.size.get_value() + jnp.abs(self.student[...]).mean())
        return x @ self.student[...] - x @ self.teacher[...]
