"""The shapes and the loss of a stack of MLPs, as a case for the planner."""

import jax
import jax.numpy as jnp

from jdml.plan import LossCase, parse_topology

LAYERS, WIDTH, HIDDEN = 4, 256, 1024


def floats(*shape):
    return jax.ShapeDtypeStruct(shape, jnp.float32)


def layer(x, weights):
    return x + jnp.tanh(x @ weights["up"]) @ weights["down"], None


def loss_fn(params, batch, key):
    return jnp.mean(jax.lax.scan(layer, batch, params)[0] ** 2), {}


def case_of(topology, batch=(32, 64), width=WIDTH, loss=loss_fn, **options):
    params = {"up": floats(LAYERS, width, 4 * width), "down": floats(LAYERS, 4 * width, width)}
    topology = parse_topology(topology) if isinstance(topology, str) else topology
    return LossCase(loss, params, floats(*batch, width), topology, **options)
