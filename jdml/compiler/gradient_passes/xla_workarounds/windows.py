"""Handles pooling, padding and slices along a sharded dim, where XLA is wrong or aborts.

XLA's gradient of max pooling is wrong on the first shard if the windows overlap by a stride or
more. For any overlap, that gradient runs in a ``shard_map`` and exchanges halos. In the rare cases
of :func:`find_gather_reason`, the dim is unsharded during the operation. The rest is left to XLA.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.gradient_passes.xla_workarounds.halos import (
    WindowedDim,
    fill_padding,
    read_rows,
)
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import (
    constrained,
    map_over_shards,
    pad_to_divisible,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import AxesPerDim
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape

_MAX_POOL_GRADIENT = "select_and_scatter_add"


def find_gather_reason(equation: JaxprEqn, dim: int, num_shards: int) -> str | None:
    """Says why the pass gathers a sharded dim of the equation's first operand; None if it does not.

    The result is a phrase such as ``"pooling that leaves fewer rows than devices"``. Convolutions
    are never gathered.
    """
    params = equation.params
    if get_primitive_name(equation) == "pad":
        size = get_shape(equation.invars[0])[dim]
        return _find_padding_fault(params["padding_config"][dim], size, num_shards)
    if get_primitive_name(equation) == "slice" and params["strides"]:
        length = params["limit_indices"][dim] - params["start_indices"][dim]
        is_short = 0 < length < params["strides"][dim]
        return "a slice that is shorter than its stride" if is_short else None
    if get_op_kind(equation) is not OpKind.WINDOW or not _is_windowed(equation, dim):
        return None
    if get_primitive_name(equation) == _MAX_POOL_GRADIENT:
        return None
    if get_primitive_name(equation) == "select_and_scatter":
        return "select_and_scatter with functions of its own"
    if params["base_dilation"][dim] > 1:
        return "pooling of a dilated input"
    if get_shape(equation.outvars[0])[dim] < num_shards:
        return "pooling that leaves fewer rows than devices"
    return None


def is_window_at_risk(equation: JaxprEqn, mesh: Mesh) -> bool:
    """Checks whether :func:`replace_window` may replace the equation, for some sharding."""
    if get_primitive_name(equation) in ("pad", "slice"):
        dims = range(len(get_shape(equation.invars[0])))
        return any(find_gather_reason(equation, dim, mesh.size) for dim in dims)
    return get_op_kind(equation) is OpKind.WINDOW


def replace_window(
    equation: JaxprEqn, layouts: Sequence[AxesPerDim], seq_size: int, mesh: Mesh
) -> Callable[..., Any] | None:
    """Returns a replacement for pooling, its gradient, padding or a slice; None if XLA is right.

    Args:
      equation: The operation.
      layouts: The predicted layouts of its operands and results.
      seq_size: The size of the ``seq`` axis. Against the prediction, XLA might propagate that axis
        to any dim, so the dims along which it would fail are constrained anyway.
      mesh: The mesh that the operation runs on.
    """
    params = equation.params
    if get_primitive_name(equation) == _MAX_POOL_GRADIENT:
        windows = enumerate(zip(params["window_dimensions"], params["window_strides"], strict=True))
        overlapping = [dim for dim, (window, stride) in windows if window > stride]
        for layout in reversed(layouts):
            if any(layout[dim] for dim in overlapping):
                return _max_pool_gradient_on_shards(equation, layout, mesh)
        return _keep_unsharded(equation, overlapping, mesh) if seq_size > 1 else None
    gathered = []
    for dim, (before, after) in enumerate(zip(layouts[0], layouts[-1], strict=True)):
        num_shards = max(count_shards(before, mesh), count_shards(after, mesh), seq_size)
        if num_shards > 1 and find_gather_reason(equation, dim, num_shards):
            gathered.append(dim)
    return _keep_unsharded(equation, gathered, mesh)


def _find_padding_fault(padding: tuple[int, int, int], size: int, num_shards: int) -> str | None:
    before, after, interior = padding
    if interior > 0 and before < 0:
        return "interior padding that also crops"
    if interior > 0 and size <= num_shards:
        return "interior padding of one row per device"
    is_shift = before * after < 0  # It crops one end and extends the other.
    if is_shift and size + min(before, after) < num_shards:
        return "padding that keeps fewer rows than devices"
    return None


def _is_windowed(equation: JaxprEqn, dim: int) -> bool:
    """Checks whether pooling, or its gradient, combines or moves the elements along ``dim``."""
    params = equation.params
    steps = [params.get(name) for name in ("window_dimensions", "window_strides", "base_dilation")]
    return any(params["padding"][dim]) or any(step[dim] > 1 for step in steps if step)


def _keep_unsharded(
    equation: JaxprEqn, dims: Sequence[int], mesh: Mesh
) -> Callable[..., Any] | None:
    """Constrains ``dims`` of the operands and results, and leaves their other dims to XLA."""
    if not dims:
        return None
    rank = len(get_shape(equation.outvars[0]))
    spec = P(*(None if dim in dims else P.UNCONSTRAINED for dim in range(rank)))
    operand_specs = [spec if get_shape(operand) else None for operand in equation.invars]
    return constrained(equation, operand_specs, [spec] * len(equation.outvars), mesh)


def _max_pool_gradient_on_shards(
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
        if axes and _is_windowed(equation, dim):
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
