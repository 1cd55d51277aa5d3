"""A model that is written for its own mesh, and its results in a plain Flax loop."""

import functools

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from jax import P
from jax.sharding import AxisType

X = np.random.default_rng(0).normal(size=(16, 32)).astype(np.float32)
SGD = optax.sgd(0.05)
EXPLICIT_STYLES = ("out_sharding", "inferred shard_map")


def make_mesh(style="plain", names=("batch", "tp")):
    kind = AxisType.Explicit if style in EXPLICIT_STYLES else AxisType.Auto
    return jax.make_mesh((jax.device_count() // 2, 2), names, (kind, kind))


class Model(nnx.Module):
    """An MLP that refers to its mesh in one of several styles, or not at all if it is plain."""

    def __init__(self, style="plain", names=("batch", "tp")):
        def linear(sizes, spec):
            metadata = {} if style == "plain" else {"out_sharding": spec}
            return nnx.Linear(*sizes, use_bias=False, kernel_metadata=metadata, rngs=rngs)

        rngs = nnx.Rngs(0)
        self.style = style
        self.names = names
        self.up = linear((32, 2048), (None, names[1]))
        self.down = linear((2048, 32), (names[1], None))

    def __call__(self, x):
        batch, tp = self.names
        hidden = nnx.tanh(self.up(x))
        if self.style == "constraint":
            hidden = jax.lax.with_sharding_constraint(hidden, P(batch, tp))
        if self.style == "out_sharding":
            return self.down(hidden, out_sharding=P(batch))
        if self.style.endswith("shard_map"):
            specs = {"in_specs": (P(batch, tp), P(tp))} if self.style == "shard_map" else {}
            down = jax.shard_map(lambda h, w: jax.lax.psum(h @ w, tp), out_specs=P(batch), **specs)
            return down(hidden, self.down.kernel[...])
        return self.down(hidden)


def loss_fn(model, x):
    return ((model(x) - x) ** 2).mean()


@functools.cache
def train_plainly(num_steps):
    with jax.set_mesh(None):
        model = Model()
        optimizer = nnx.Optimizer(model, SGD, wrt=nnx.Param)
        for _ in range(num_steps):
            optimizer.update(model, nnx.grad(loss_fn)(model, X))
        return np.asarray(model(X))


def plain_loss(num_steps, rel=1e-5):
    return pytest.approx(((train_plainly(num_steps) - X) ** 2).mean(), rel=rel)
