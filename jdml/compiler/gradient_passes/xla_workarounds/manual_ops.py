"""Runs individual operations in a ``shard_map``, to bypass bugs in XLA's automatic partitioner.

Each ``*_on_shards`` function takes a jaxpr equation and returns an equivalent function of its
operands, in which every device computes on its local shards.
"""

import functools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental.layout import Layout as ArrayLayout
from jax.experimental.layout import with_layout_constraint
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.gradient_passes.xla_workarounds.contractions import (
    GROUPS,
    EinsumContraction,
    IndexPartitioning,
)
from jdml.compiler.gradient_passes.xla_workarounds.halos import read_rows
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes, AxesPerDim
from jdml.sharding.constrain import constrain_to_spec, manual_axes
from jdml.sharding.operations.sequential_vmap import sequential_under_vmap
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.walk import get_shape


def layout_to_spec(layout: AxesPerDim) -> P:
    """Converts a layout to a ``PartitionSpec``."""
    return P(*(axes or None for axes in layout))


def make_open_spec(dims: Iterable[int], unsharded: Collection[int] = ()) -> P:
    """Returns a spec that leaves each of ``dims`` to XLA, unless it is in ``unsharded``."""
    return P(*(None if dim in unsharded else P.UNCONSTRAINED for dim in dims))


def constrained(
    equation: JaxprEqn,
    operand_specs: Sequence[P | None],
    result_specs: Sequence[P | None],
    mesh: Mesh,
    replacement: Callable[..., Any] | None = None,
) -> Callable[..., Any]:
    """Returns the operation, or its replacement, with a constraint wherever a spec is not None."""
    bind = functools.partial(equation.primitive.bind, **_clear_out_sharding(equation))
    place = functools.partial(constrain_to_spec, mesh=mesh)

    def call(*operands: jax.Array) -> Any:
        placed = map(place, operands, operand_specs)
        results = (replacement or bind)(*placed)
        if equation.primitive.multiple_results:
            return list(map(place, results, result_specs))
        return place(results, result_specs[0])

    return call


def contraction_on_shards(
    equation: JaxprEqn,
    contraction: EinsumContraction,
    partitioning: IndexPartitioning,
    mesh: Mesh,
    keep_partial_sums: bool = False,
) -> Callable[..., jax.Array]:
    """Returns a function that computes a matmul or convolution from each device's shards.

    With ``keep_partial_sums``, the devices' partial results are stacked along a new leading dim
    instead of being summed.
    """

    def on_device(left: jax.Array, right: jax.Array) -> jax.Array:
        params = _clear_out_sharding(equation)
        if groups := partitioning.get(GROUPS):
            name = "batch_group_count" if params["batch_group_count"] > 1 else "feature_group_count"
            params[name] //= count_shards(groups, mesh)
        # A convolution along a sharded spatial dim also reads the neighbors' edges (halos).
        for i, spatial_dim in enumerate(contraction.spatial_dims):
            if axes := partitioning.get(i):
                ranges = spatial_dim.find_row_ranges(count_shards(axes, mesh))
                left = read_rows(left, contraction.indices[0].index(i), ranges, axes, mesh)
                padding = params["padding"]
                params["padding"] = (*padding[:i], ranges.padding, *padding[i + 1 :])
        return equation.primitive.bind(left, right, **params)

    sharded = _shard_contraction(on_device, contraction, partitioning, mesh, keep_partial_sums)

    def call(left: jax.Array, right: jax.Array) -> jax.Array:
        # With a dilated input, a split kernel can need more padding than divisibility does.
        shape = list(right.shape)
        for dim, index in enumerate(contraction.indices[1]):
            if isinstance(index, int) and partitioning.get(index):
                num_shards = count_shards(partitioning[index], mesh)
                shape[dim] = num_shards * contraction.spatial_dims[index].get_shard_size(num_shards)
        return sharded(left, _pad_to_shape(right, shape))

    return call


def grouped_dot_on_shards(
    equation: JaxprEqn,
    contraction: EinsumContraction,
    partitioning: IndexPartitioning,
    mesh: Mesh,
    keep_partial_sums: bool = False,
) -> Callable[..., jax.Array]:
    """Returns a function that computes jdml's grouped matmul from each device's shards."""
    groups_layout = tuple(partitioning.get(x, ()) for x in equation.params["indices"].grouping)
    on_device = functools.partial(equation.primitive.bind, **equation.params)
    return _shard_contraction(
        on_device, contraction, partitioning, mesh, keep_partial_sums, [groups_layout]
    )


def _shard_contraction(
    local_fn: Callable[..., jax.Array],
    contraction: EinsumContraction,
    partitioning: IndexPartitioning,
    mesh: Mesh,
    keep_partial_sums: bool = False,
    extra_layouts: Sequence[AxesPerDim] = (),
) -> Callable[..., jax.Array]:
    """Wraps ``local_fn`` in a ``shard_map``, padding the operands and summing partial results.

    ``extra_layouts`` has the layouts of any operands after the first two.
    """
    left, right, result_layout = contraction.layouts(partitioning)
    operand_layouts, summed = (left, right, *extra_layouts), contraction.summed_axes(partitioning)

    def on_device(*shards: jax.Array) -> jax.Array:
        return local_fn(*shards)[None] if summed else local_fn(*shards)

    def call(*operands: jax.Array) -> jax.Array:
        padded = [
            pad_to_divisible(x, layout, mesh)
            for x, layout in zip(operands, operand_layouts, strict=True)
        ]
        in_specs = tuple(map(layout_to_spec, operand_layouts))
        out_spec = layout_to_spec((summed, *result_layout) if summed else result_layout)
        axes = set(mesh.axis_names) - manual_axes()
        result = unchecked_shard_map(on_device, mesh, axes, in_specs, out_spec)(*padded)
        # The sum is outside the shard_map, so that XLA can turn it into a reduce-scatter.
        if summed and not keep_partial_sums:
            result = jax.lax.reduce_sum(result, (0,))
        # Slice off the padding.
        return result[..., *map(slice, contraction.arrays[-1].shape)]

    return call


def fft_on_shards(equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh) -> Callable[..., jax.Array]:
    """Returns a per-shard FFT. ``layout`` must leave the transformed dims unsharded."""
    if platform(mesh) != "cpu":  # XLA then pads uneven shards itself, without a copy.
        spec = layout_to_spec(layout)
        return constrained(equation, [spec], [spec], mesh)

    def on_device(x: jax.Array) -> jax.Array:
        # XLA's CPU FFT needs row-major arrays, but would inherit the memory order of an adjacent
        # gather.
        row_major = ArrayLayout(tuple(range(x.ndim)))
        result = equation.primitive.bind(with_layout_constraint(x, row_major), **equation.params)
        return with_layout_constraint(result, row_major)

    return _map_over_padded_shards(on_device, equation, layout, mesh)


def top_k_on_shards(equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh) -> Callable[..., Any]:
    """Returns a per-shard ``top_k``. ``layout`` must leave the searched dim unsharded."""
    on_device = functools.partial(equation.primitive.bind, **equation.params)
    return _map_over_padded_shards(on_device, equation, layout, mesh)


def _map_over_padded_shards(
    function: Callable[..., Any], equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh
) -> Callable[..., Any]:
    """Runs an operation of one operand on each device. Its results have the same ``layout``."""
    sharded = map_over_shards(function, mesh, [layout], layout)
    kept = tuple(map(slice, get_shape(equation.outvars[0])))

    def call(x: jax.Array) -> Any:
        results = sharded(pad_to_divisible(x, layout, mesh))
        return jax.tree.map(lambda result: result[kept], results)

    return call


def on_each_worker(equation: JaxprEqn, mesh: Mesh, manual: Axes) -> Callable[..., Any]:
    """Returns a version of an operation that works under the ``vmap`` over workers.

    The operation runs in a ``shard_map`` over the axes ``manual``. These include the worker axes,
    so the vmapped dim has size 1 there and the operation needs no batching rule.
    """
    params = _clear_out_sharding(equation)
    unmapped = sequential_under_vmap(lambda *operands: equation.primitive.bind(*operands, **params))

    def call(*operands: jax.Array) -> Any:
        axes = set(manual) - manual_axes()
        function = unchecked_shard_map(unmapped, mesh, axes, P(), P()) if axes else unmapped
        return function(*operands)

    return call


def _clear_out_sharding(equation: JaxprEqn) -> dict[str, Any]:
    """Returns the equation's parameters without ``out_sharding``, which is for the outer mesh."""
    return {name: None if name == "out_sharding" else x for name, x in equation.params.items()}


def map_over_shards(
    function: Any, mesh: Mesh, operands: Sequence[AxesPerDim], result: AxesPerDim
) -> Any:
    """Wraps ``function`` in a ``shard_map`` over all axes, given operand and result layouts."""
    axes = set(mesh.axis_names) - manual_axes()
    in_specs = tuple(map(layout_to_spec, operands))
    return unchecked_shard_map(function, mesh, axes, in_specs, layout_to_spec(result))


def unchecked_shard_map(
    function: Any, mesh: Mesh, axes: set[str], in_specs: Any, out_spec: Any
) -> Any:
    """Returns a ``shard_map`` without ``check_vma``, which must not be differentiated."""
    return jax.shard_map(
        function,
        mesh=None if manual_axes() else mesh,  # A nested shard_map uses the enclosing mesh.
        in_specs=in_specs,
        out_specs=out_spec,
        axis_names=axes,
        check_vma=False,  # JAX cannot infer the varying axes under two sharded vmaps.
    )


def pad_to_divisible(x: jax.Array, layout: AxesPerDim, mesh: Mesh) -> jax.Array:
    """Pads each dim of ``x`` with zeros to a multiple of its number of shards."""
    splits = zip(x.shape, layout, strict=True)
    return _pad_to_shape(x, [size + -size % count_shards(axes, mesh) for size, axes in splits])


def _pad_to_shape(x: jax.Array, shape: Sequence[int]) -> jax.Array:
    ends = [padded - size for padded, size in zip(shape, x.shape, strict=True)]
    return jax.lax.pad(x, np.zeros((), x.dtype), [(0, n, 0) for n in ends]) if any(ends) else x
