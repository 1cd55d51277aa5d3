"""Computes single operations in a ``shard_map``, which XLA's partitioner leaves as it is."""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental.layout import Layout as ArrayLayout
from jax.experimental.layout import with_layout_constraint
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.sharding.constrain import manual_axes
from jdml.sharding.divisibility import count_shards
from jdml.sharding.sequential_vmap import sequential_under_vmap
from jdml.sharding.xla_workarounds.contractions import GROUPS, EinsumContraction, IndexPartitioning
from jdml.sharding.xla_workarounds.sharding_estimate import Axes, AxesPerDim
from jdml.tracing.ragged import ROW


def layout_to_spec(layout: AxesPerDim) -> P:
    """The spec that splits an array in this way."""
    return P(*(axes or None for axes in layout))


def contraction_on_shards(
    equation: JaxprEqn,
    contraction: EinsumContraction,
    division: IndexPartitioning,
    mesh: Mesh,
    keep_partial_sums: bool = False,
) -> Callable[..., jax.Array]:
    """A matmul or a convolution in which each device multiplies its own shards.

    With ``keeps_terms`` the devices' results are not summed, but stacked along a leading dim.
    """

    def on_device(left: jax.Array, right: jax.Array) -> jax.Array:
        params = _clear_out_sharding(equation)
        if groups := division.get(GROUPS):
            name = "batch_group_count" if params["batch_group_count"] > 1 else "feature_group_count"
            params[name] //= count_shards(groups, mesh)
        for i, window in enumerate(contraction.spatial_dims):
            if axes := division.get(i):
                halos, padding = window.compute_halos(count_shards(axes, mesh))
                left = _exchange_halos(left, contraction.indices[0].index(i), halos, axes, mesh)
                params["padding"] = (*params["padding"][:i], padding, *params["padding"][i + 1 :])
        return equation.primitive.bind(left, right, **params)

    return _shard_contraction(on_device, contraction, division, mesh, keep_partial_sums)


def grouped_dot_on_shards(
    equation: JaxprEqn,
    contraction: EinsumContraction,
    division: IndexPartitioning,
    mesh: Mesh,
    keep_partial_sums: bool = False,
) -> Callable[..., jax.Array]:
    """A ragged matmul of jdml, in which each device gets the sizes of the groups in its rows."""
    indices, parts = equation.params["indices"], count_shards(division.get(ROW, ()), mesh)
    of_sizes = tuple(division.get(name, ()) for name in (ROW, *indices.sizes))

    def on_device(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
        return equation.primitive.bind(left, right, sizes[0], **equation.params)

    def call(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
        own = -(-indices.lengths(left.shape, right.shape, sizes.shape[-1])[ROW] // parts)
        starts = own * jax.lax.broadcasted_iota(jnp.int32, (parts, *sizes.shape), 0)
        ends = jnp.clip(jnp.cumsum(sizes, axis=-1, dtype=jnp.int32)[None] - starts, 0, own)
        divided = _shard_contraction(
            on_device, contraction, division, mesh, keep_partial_sums, [of_sizes]
        )
        return divided(left, right, jnp.diff(ends, prepend=0))

    return call


def _shard_contraction(
    product: Callable[..., jax.Array],
    contraction: EinsumContraction,
    division: IndexPartitioning,
    mesh: Mesh,
    keep_partial_sums: bool = False,
    further: Sequence[AxesPerDim] = (),
) -> Callable[..., jax.Array]:
    """``product`` of each device's shards; ``further`` has the layouts of further operands."""
    left, right, of_result = contraction.layouts(division)
    of_operands, summed = (left, right, *further), contraction.summed_axes(division)

    def on_device(*shards: jax.Array) -> jax.Array:
        return product(*shards)[None] if summed else product(*shards)

    def call(*operands: jax.Array) -> jax.Array:
        padded = [
            _pad_to_divisible(x, layout, mesh)
            for x, layout in zip(operands, of_operands, strict=True)
        ]
        in_specs = tuple(map(layout_to_spec, of_operands))
        out_spec = layout_to_spec((summed, *of_result) if summed else of_result)
        axes = set(mesh.axis_names) - manual_axes()
        result = unchecked_shard_map(on_device, mesh, axes, in_specs, out_spec)(*padded)
        # The sum is outside the region, so that XLA can scatter it to where it is needed.
        if summed and not keep_partial_sums:
            result = jax.lax.reduce_sum(result, (0,))
        return result[..., *map(slice, contraction.arrays[-1].shape)]

    return call


def fft_on_shards(equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh) -> Callable[..., jax.Array]:
    """An FFT of an array that has this layout."""

    def on_device(x: jax.Array) -> jax.Array:
        # XLA's FFT for CPUs needs row-major arrays, but takes over the order of an adjacent gather.
        row_major = ArrayLayout(tuple(range(x.ndim)))
        result = equation.primitive.bind(with_layout_constraint(x, row_major), **equation.params)
        return with_layout_constraint(result, row_major)

    spec, axes = layout_to_spec(layout), set(mesh.axis_names) - manual_axes()
    return unchecked_shard_map(on_device, mesh, axes, spec, spec)


def top_k_on_shards(equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh) -> Callable[..., Any]:
    """The values and indices of ``top_k`` for an array that has this layout."""
    on_device = functools.partial(equation.primitive.bind, **equation.params)
    spec, axes = layout_to_spec(layout), set(mesh.axis_names) - manual_axes()
    return unchecked_shard_map(on_device, mesh, axes, spec, spec)


def on_each_worker(equation: JaxprEqn, mesh: Mesh, manual: Axes) -> Callable[..., Any]:
    """An operation that ``vmap`` cannot map, in a region that is manual over these axes.

    They include those of the workers, so the mapped dim has size 1 there and can be dropped.
    """
    params = _clear_out_sharding(equation)
    unmapped = sequential_under_vmap(lambda *operands: equation.primitive.bind(*operands, **params))

    def call(*operands: jax.Array) -> Any:
        axes = set(manual) - manual_axes()
        return (unchecked_shard_map(unmapped, mesh, axes, P(), P()) if axes else unmapped)(
            *operands
        )

    return call


def _clear_out_sharding(equation: JaxprEqn) -> dict[str, Any]:
    """The equation's parameters without ``out_sharding``, which is for the surrounding mesh."""
    return {name: None if name == "out_sharding" else x for name, x in equation.params.items()}


def map_over_shards(
    function: Any, mesh: Mesh, operands: Sequence[AxesPerDim], result: AxesPerDim
) -> Any:
    """``function`` of each device's shards, with all axes manual."""
    axes = set(mesh.axis_names) - manual_axes()
    in_specs = tuple(map(layout_to_spec, operands))
    return unchecked_shard_map(function, mesh, axes, in_specs, layout_to_spec(result))


def unchecked_shard_map(
    function: Any, mesh: Mesh, axes: set[str], in_specs: Any, out_spec: P
) -> Any:
    """A ``shard_map`` over these axes, for a function that is not differentiated."""
    return jax.shard_map(
        function,
        mesh=None if manual_axes() else mesh,  # a nested region uses the surrounding mesh
        in_specs=in_specs,
        out_specs=out_spec,
        axis_names=axes,
        check_vma=False,  # JAX cannot infer these types under two sharded vmaps
    )


def _pad_to_divisible(x: jax.Array, layout: AxesPerDim, mesh: Mesh) -> jax.Array:
    """``x`` with zeros appended to the dims that their axes do not divide."""
    ends = [-size % count_shards(axes, mesh) for size, axes in zip(x.shape, layout, strict=True)]
    return jax.lax.pad(x, np.zeros((), x.dtype), [(0, n, 0) for n in ends]) if any(ends) else x


def _exchange_halos(
    x: jax.Array, dim: int, halos: tuple[int, int], axes: Axes, mesh: Mesh
) -> jax.Array:
    """A shard between the edges of its neighbors; beyond the ends of the array there are zeros."""
    (before, after), size = halos, x.shape[dim]
    # ppermute numbers the devices in the order of the mesh's axes, whatever order it is given.
    in_mesh = tuple(axis for axis in mesh.axis_names if axis in axes)
    numbers = np.arange(count_shards(axes, mesh)).reshape([mesh.shape[axis] for axis in in_mesh])
    in_order = numbers.transpose([in_mesh.index(axis) for axis in axes]).ravel().tolist()
    forward = list(itertools.pairwise(in_order))
    backward = [(target, source) for source, target in forward]
    parts = [x]
    if before:
        edge = jax.lax.slice_in_dim(x, size - before, size, axis=dim)
        parts.insert(0, jax.lax.ppermute(edge, in_mesh, forward))
    if after:
        edge = jax.lax.slice_in_dim(x, 0, after, axis=dim)
        parts.append(jax.lax.ppermute(edge, in_mesh, backward))
    return jnp.concatenate(parts, dim)
