"""Partitions a cumulative operation along a sharded dim, for which XLA would emit a long loop.

Each device accumulates its own shard, and the devices exchange their totals::

    y = cumsum(x)                                 # before

    local = cumsum(shard)                         # after, in a shard_map
    y = local + sum(all_gather(local[-1])[:axis_index])

The result is preserved up to rounding. Along an unsharded dim, the operation is left to XLA.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import (
    map_over_shards,
    pad_to_divisible,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import AxesPerDim
from jdml.tracing.walk import get_size

CUMULATIVE_OPERATIONS: dict[str, Callable[[jax.Array, jax.Array], jax.Array]] = {
    "cumsum": jax.lax.add,
    "cumprod": jax.lax.mul,
    "cummax": jax.lax.max,
    "cummin": jax.lax.min,
    "cumlogsumexp": jnp.logaddexp,
}
"""The function that each primitive accumulates."""


def accumulate_on_shards(
    equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh
) -> Callable[[jax.Array], jax.Array] | None:
    """Returns the operation for an array with this layout; None if its dim is not sharded."""
    dim = equation.params["axis"]
    reverse = equation.params["reverse"]
    if not layout[dim] or not get_size(equation.outvars[0]):
        return None
    combine = CUMULATIVE_OPERATIONS[equation.primitive.name]

    def accumulate(array: jax.Array) -> jax.Array:
        return equation.primitive.bind(array, **equation.params)

    def on_device(shard: jax.Array) -> jax.Array:
        local = accumulate(shard)
        total = jax.lax.index_in_dim(local, 0 if reverse else -1, dim)
        totals = jax.lax.all_gather(total, layout[dim], axis=dim, tiled=True)
        previous = jax.lax.axis_index(layout[dim]) + (1 if reverse else -1)
        prefix = jax.lax.dynamic_index_in_dim(accumulate(totals), previous, dim)
        has_prefix = (previous >= 0) & (previous < totals.shape[dim])
        return jnp.where(has_prefix, combine(prefix, local), local)

    def call(array: jax.Array) -> jax.Array:
        padded = pad_to_divisible(array, layout, mesh)
        if reverse and padded.shape[dim] > array.shape[dim]:  # It starts with the padding.
            is_real = jax.lax.broadcasted_iota(np.int32, padded.shape, dim) < array.shape[dim]
            padded = jnp.where(is_real, padded, _get_identity(equation.primitive.name, array.dtype))
        result = map_over_shards(on_device, mesh, [layout], layout)(padded)
        return result[*map(slice, array.shape)]

    return call


def _get_identity(name: str, dtype: np.dtype) -> np.ndarray:
    """Returns the value that does not change the result of a cumulative operation."""
    lowest: float = -np.inf
    highest: float = np.inf
    if jnp.issubdtype(dtype, jnp.integer):
        lowest = jnp.iinfo(dtype).min
        highest = jnp.iinfo(dtype).max
    return np.array({"cumsum": 0, "cumprod": 1, "cummin": highest}.get(name, lowest), dtype)
