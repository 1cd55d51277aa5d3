"""Handles pooling and interior padding along a sharded dim, where XLA is wrong or aborts.

- The gradient of max pooling, a ``select_and_scatter_add``, is wrong on the first shard for some
  overlapping windows. It runs in a ``shard_map`` for all that overlap, and exchanges halos.
- For the cases of :func:`find_gather_reason`, the dim is unsharded during the operation.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.xla_workarounds.halos import (
    WindowedDim,
    fill_padding,
    read_rows,
)
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import (
    map_over_shards,
    pad_to_divisible,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import AxesPerDim
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape

MAX_POOL_GRADIENT = "select_and_scatter_add"


def find_gather_reason(equation: JaxprEqn, dim: int, num_shards: int) -> str | None:
    """Says why the pass gathers a sharded dim of the equation's first operand; None if it does not.

    The result is a phrase such as ``"pooling that leaves fewer rows than devices"``. Convolutions
    are never gathered.
    """
    params = equation.params
    if get_primitive_name(equation) == "pad":
        before, _, interior = params["padding_config"][dim]
        return "interior padding that also crops" if interior and before < 0 else None
    if get_op_kind(equation) is not OpKind.WINDOW or not is_windowed(equation, dim):
        return None
    if get_primitive_name(equation) == MAX_POOL_GRADIENT:
        return None
    if get_primitive_name(equation) == "select_and_scatter":
        return "select_and_scatter with functions of its own"
    if params["base_dilation"][dim] > 1:
        return "pooling of a dilated input"
    if get_shape(equation.outvars[0])[dim] < num_shards:
        return "pooling that leaves fewer rows than devices"
    return None


def is_windowed(equation: JaxprEqn, dim: int) -> bool:
    """Checks whether pooling, or its gradient, combines or moves the elements along ``dim``."""
    params = equation.params
    steps = [params.get(name) for name in ("window_dimensions", "window_strides", "base_dilation")]
    return any(params["padding"][dim]) or any(step[dim] > 1 for step in steps if step)


def has_overlapping_windows(equation: JaxprEqn, dim: int) -> bool:
    """Checks whether several windows of pooling read the same element along ``dim``."""
    return equation.params["window_dimensions"][dim] > equation.params["window_strides"][dim]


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
