"""A small model, in each style in which users shard one over their own mesh."""

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax import P
from jax.sharding import AxisType

import jdml
from tests.custom_step.programs import initializer, normal

X = normal(16, 32)
SGD = optax.sgd(0.5)


def make_mesh(names=("batch", "tp"), axis_type="Auto", shape=(2, 2)):
    return jax.make_mesh(shape, names, (AxisType[axis_type],) * len(names))


class Block(nnx.Module):
    """Two matmuls, of which ``project`` computes the second."""

    def __init__(self, project=jnp.dot, axis=None):
        def annotate(*spec):
            return {"out_sharding": spec} if axis else {}

        self.up = nnx.Param(initializer(None, (32, 2048)), **annotate(None, axis))
        self.down = nnx.Param(initializer(None, (2048, 32)), **annotate(axis, None))
        self.project = project

    def __call__(self, x):
        return self.project(nnx.relu(x @ self.up[...]), self.down[...]) / 8


def loss_fn(model, x):
    return ((model(x) - x) ** 2).mean()


def train_step(model, optimizer, x, grad=jdml.grad):
    optimizer.update(model, grad(loss_fn)(model, x))


def create(*args, tx=SGD):
    model = Block(*args)
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


def train_plainly():
    state = create()
    for _ in range(2):
        train_step(*state, X, nnx.grad)
    return state[0]


def make_projection(style, mesh):
    spec = P(*mesh.axis_names)
    data, model = mesh.axis_names

    def mapped(x, w):
        return jax.shard_map(
            lambda x, w: jax.lax.psum(nnx.relu(x) @ w, model),
            mesh=mesh if style == "shard_map with a Mesh" else None,
            in_specs=(spec, P(model)),
            out_specs=P(data),
        )(x, w)

    return {
        "constraint": lambda x, w: jax.lax.with_sharding_constraint(x, spec) @ w,
        "out_sharding": lambda x, w: jnp.dot(x, w, out_sharding=P(data)),
        "Explicit shard_map": lambda x, w: mapped(jax.reshard(x, spec), w),
    }.get(style, mapped)


STYLES = {
    "constraint": "Auto",
    "shard_map": "Auto",
    "shard_map with a Mesh": "Auto",
    "out_sharding": "Explicit",
    "Explicit shard_map": "Explicit",
}
