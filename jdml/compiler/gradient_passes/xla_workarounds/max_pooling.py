"""Computes the gradient of max pooling with overlapping windows along a sharded dim.

The gradient runs in a ``shard_map`` and exchanges halos. XLA's own partitioning is right too, but
sends up to four times as many bytes.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.xla_workarounds.halos import WindowedDim, fill_padding, read_rows
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import (
    map_over_shards,
    pad_to_divisible,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import AxesPerDim
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_shape


def find_overlapping_dims(equation: JaxprEqn) -> list[int]:
    """Returns the dims along which windows overlap, if this is the gradient of max pooling."""
    if get_primitive_name(equation) != "select_and_scatter_add":
        return []
    windows, strides = equation.params["window_dimensions"], equation.params["window_strides"]
    return [dim for dim, window in enumerate(windows) if window > strides[dim]]


def is_windowed(equation: JaxprEqn, dim: int) -> bool:
    """Checks whether pooling, or its gradient, combines or moves the elements along ``dim``."""
    params = equation.params
    steps = [params.get(name) for name in ("window_dimensions", "window_strides", "base_dilation")]
    return any(params["padding"][dim]) or any(step[dim] > 1 for step in steps if step)


def max_pool_gradient_on_shards(
    equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh
) -> Callable[..., jax.Array]:
    """Returns a ``select_and_scatter_add`` whose arrays all have ``layout``.

    Each device scatters its shard of the cotangent into the rows that its windows read, and returns
    the halos to the devices that own them.
    """
    params = equation.params
    pooled_shape, shape = map(get_shape, equation.invars)
    ranges = {}
    for dim, axes in enumerate(layout):
        if axes and is_windowed(equation, dim):
            window, stride = params["window_dimensions"][dim], params["window_strides"][dim]
            before, _ = params["padding"][dim]
            windowed = WindowedDim(shape[dim], window, pooled_shape[dim], stride, 1, 1, before)
            ranges[dim] = windowed.find_row_ranges(count_shards(axes, mesh))
    padding = tuple((0, 0) if dim in ranges else x for dim, x in enumerate(params["padding"]))
    never_selected = -jnp.inf if params["select_prim"] is jax.lax.ge_p else jnp.inf

    def read_all_rows(x: jax.Array) -> jax.Array:
        for dim, dim_ranges in ranges.items():
            x = read_rows(x, dim, dim_ranges, layout[dim], mesh)
        return x

    def on_device(cotangent: jax.Array, x: jax.Array) -> jax.Array:
        rows, return_rows = jax.vjp(read_all_rows, x)
        for dim, dim_ranges in ranges.items():
            rows = fill_padding(rows, dim, dim_ranges, layout[dim], shape[dim], never_selected)
        gradient = equation.primitive.bind(cotangent, rows, **params | {"padding": padding})
        return return_rows(gradient)[0]

    def call(*operands: jax.Array) -> jax.Array:
        padded = map(functools.partial(pad_to_divisible, layout=layout, mesh=mesh), operands)
        gradient = map_over_shards(on_device, mesh, [layout, layout], layout)(*padded)
        return gradient[*map(slice, shape)]

    return call
