"""Attaches a few rows to the ends of an array that is sharded by rows, without moving the array.

``jnp.pad`` concatenates such edges in the modes ``"wrap"``, ``"reflect"`` and ``"edge"``. XLA would
often shard another dim during the concatenation, which costs two all-to-alls of the whole array.
It partitions zero padding with halos, though::

    y = concatenate([edge, x])                            # before
    y = where(row < len(edge), edge[row], pad(x, ...))    # after

Every device has the edge, and indexes it with its own rows. Padding the edge instead would build
an array with all rows on each device.
"""

import itertools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes
from jdml.sharding.constrain import constrain_to_spec
from jdml.tracing.walk import get_aval, get_shape


def find_interior(equation: JaxprEqn, num_shards: int) -> int | None:
    """Returns the position of a concatenation's longest operand, if the rest fit in one shard."""
    if jax.dtypes.issubdtype(get_aval(equation.outvars[0]).dtype, jax.dtypes.extended):
        return None  # Random keys have no zero to pad with.
    sizes = [get_shape(x)[equation.params["dimension"]] for x in equation.invars]
    num_edge_rows = sum(sizes) - max(sizes)
    return sizes.index(max(sizes)) if 0 < num_edge_rows <= max(sizes) // num_shards else None


def concatenate_edges(
    equation: JaxprEqn, interior: int, axes: Axes, mesh: Mesh
) -> Callable[..., jax.Array]:
    """Returns a concatenation along a dim that ``axes`` shard in the operand ``interior``."""
    dim, shape = equation.params["dimension"], get_shape(equation.outvars[0])

    def shard_rows(x: jax.Array, axes: Axes | None) -> jax.Array:
        entries = (axes if i == dim else P.UNCONSTRAINED for i in range(x.ndim))
        return constrain_to_spec(x, P(*entries), mesh)

    def spread(edge: jax.Array, start: int) -> jax.Array:
        """Returns an array that has the edge at its place, and repeats its ends elsewhere."""
        edge = shard_rows(edge, None)
        if edge.shape[dim] == 1:
            return jnp.broadcast_to(edge, shape)
        rows = constrain_to_spec(jax.lax.iota(np.int32, shape[dim]), P(axes), mesh)
        return shard_rows(jnp.take(edge, rows - np.int32(start), axis=dim, mode="clip"), axes)

    def place(part: jax.Array, start: int) -> jax.Array:
        padding = [(0, 0, 0)] * part.ndim
        padding[dim] = (start, shape[dim] - start - part.shape[dim], 0)
        return jax.lax.pad(part, np.zeros((), part.dtype), padding)

    def concatenate(*parts: jax.Array) -> jax.Array:
        starts = [0, *itertools.accumulate(part.shape[dim] for part in parts)]
        rows = jax.lax.broadcasted_iota(np.int32, shape, dim)
        result = place(parts[interior], starts[interior])
        for i, edge in enumerate(parts):
            if i != interior and edge.shape[dim]:
                is_edge = (rows >= starts[i]) & (rows < starts[i + 1])
                result = jax.lax.select(is_edge, spread(edge, starts[i]), result)
        return shard_rows(result, axes)

    return concatenate
