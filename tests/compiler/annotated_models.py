"""A residual MLP in NNX and in Linen, whose first kernel has a given sharding annotation."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.sharding.paths import as_pytree, leaves_with_paths

X = np.random.default_rng(0).normal(size=(16, 128)).astype(np.float32)
HIDDEN = 512  # A kernel is then large enough for inferred specs to shard it.
SGD = optax.sgd(0.05, momentum=0.9)


class NnxModel(nnx.Module):
    def __init__(self, names):
        rngs = nnx.Rngs(0)
        init = nnx.initializers.lecun_normal()
        if names is not None:
            init = nnx.with_partitioning(init, names)
        self.up = nnx.Linear(X.shape[1], HIDDEN, kernel_init=init, rngs=rngs)
        self.down = nnx.Linear(HIDDEN, X.shape[1], rngs=rngs)

    def __call__(self, x):
        return x + self.down(jnp.tanh(self.up(x)))


class LinenModel(nn.Module):
    names: tuple | None

    @nn.compact
    def __call__(self, x):
        init = nn.initializers.lecun_normal()
        if self.names is not None:
            init = nn.with_logical_partitioning(init, self.names)
        hidden = jnp.tanh(nn.Dense(HIDDEN, kernel_init=init, name="up")(x))
        return x + nn.Dense(X.shape[1], name="down")(hidden)


def make_program(framework, names):
    """Returns the function that creates the model, and the loss."""
    if framework == "nnx":
        return lambda: NnxModel(names), lambda model, x: (model(x) ** 2).mean()
    module = LinenModel(names)
    return lambda: module.init(jax.random.key(0), X), lambda w, x: (module.apply(w, x) ** 2).mean()


def get_kernel(tree, layer="up"):
    """Returns the leaf for a layer's kernel, in a model or in its specs."""
    return next(x for path, x in leaves_with_paths(as_pytree(tree)) if f"{layer}/kernel" in path)


@functools.cache
def plain_loss(framework, num_steps):
    """Returns the loss after a plain Flax loop on one device, up to the order of float32 sums."""
    create, loss_fn = make_program(framework, None)
    model = create()
    if framework == "nnx":
        optimizer = nnx.Optimizer(model, SGD, wrt=nnx.Param)
        for _ in range(num_steps):
            optimizer.update(model, nnx.grad(loss_fn)(model, X))
    else:
        opt_state = SGD.init(model)
        for _ in range(num_steps):
            updates, opt_state = SGD.update(jax.grad(loss_fn)(model, X), opt_state)
            model = optax.apply_updates(model, updates)
    return pytest.approx(float(loss_fn(model, X)), rel=1e-5)
