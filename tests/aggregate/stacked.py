"""Calls a function with the row of each worker of stacked arrays."""

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from jdml.sharding import bytes_per_axis, collectives, make_mesh


def over_mesh(f, shape, axis, *stacked):
    """``f`` on the row of each worker; the result is equal on all workers."""
    devices = jax.devices()[: int(np.prod(list(shape.values())))]
    mesh = make_mesh(shape, devices=devices)
    axes = {axis} if isinstance(axis, str) else set(axis)
    mapped = jax.shard_map(
        lambda *xs: f(*(x[0] for x in xs)),
        mesh=mesh,
        in_specs=P(axis),
        out_specs=P(),
        axis_names=axes,
    )
    compiled = jax.jit(mapped).lower(*map(jnp.asarray, stacked)).compile()
    return compiled(*map(jnp.asarray, stacked)), bytes_per_axis(collectives(compiled, mesh))
