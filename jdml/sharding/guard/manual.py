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
from jdml.sharding.fit import num_parts
from jdml.sharding.guard.contractions import GROUPS, Contraction, Division
from jdml.sharding.guard.estimate import Axes, Layout
from jdml.sharding.one_by_one import one_by_one
from jdml.tracing.ragged import ROW


def spec_of_layout(layout: Layout) -> P:
    """The spec that splits an array in this way."""
    return P(*(axes or None for axes in layout))


def on_shards(
    equation: JaxprEqn,
    contraction: Contraction,
    division: Division,
    mesh: Mesh,
    keeps_terms: bool = False,
) -> Callable[..., jax.Array]:
    """A matmul or a convolution in which each device multiplies its own shards.

    With ``keeps_terms`` the devices' results are not summed, but stacked along a leading dim.
    """

    def on_device(left: jax.Array, right: jax.Array) -> jax.Array:
        params = _params_in_region(equation)
        if groups := division.get(GROUPS):
            name = "batch_group_count" if params["batch_group_count"] > 1 else "feature_group_count"
            params[name] //= num_parts(groups, mesh)
        for i, window in enumerate(contraction.windows):
            if axes := division.get(i):
                halos, padding = window.halos(num_parts(axes, mesh))
                left = _with_halos(left, contraction.indices[0].index(i), halos, axes, mesh)
                params["padding"] = (*params["padding"][:i], padding, *params["padding"][i + 1 :])
        return equation.primitive.bind(left, right, **params)

    return _divided(on_device, contraction, division, mesh, keeps_terms)


def grouped_dot_on_shards(
    equation: JaxprEqn,
    contraction: Contraction,
    division: Division,
    mesh: Mesh,
    keeps_terms: bool = False,
) -> Callable[..., jax.Array]:
    """A ragged matmul of jdml, in which each device gets the sizes of the groups in its rows."""
    indices, parts = equation.params["indices"], num_parts(division.get(ROW, ()), mesh)
    of_sizes = tuple(division.get(name, ()) for name in (ROW, *indices.sizes))

    def on_device(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
        return equation.primitive.bind(left, right, sizes[0], **equation.params)

    def call(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
        own = -(-indices.lengths(left.shape, right.shape, sizes.shape[-1])[ROW] // parts)
        starts = own * jax.lax.broadcasted_iota(jnp.int32, (parts, *sizes.shape), 0)
        ends = jnp.clip(jnp.cumsum(sizes, axis=-1, dtype=jnp.int32)[None] - starts, 0, own)
        divided = _divided(on_device, contraction, division, mesh, keeps_terms, [of_sizes])
        return divided(left, right, jnp.diff(ends, prepend=0))

    return call


def _divided(
    product: Callable[..., jax.Array],
    contraction: Contraction,
    division: Division,
    mesh: Mesh,
    keeps_terms: bool = False,
    further: Sequence[Layout] = (),
) -> Callable[..., jax.Array]:
    """``product`` of each device's shards; ``further`` has the layouts of further operands."""
    left, right, of_result = contraction.layouts(division)
    of_operands, summed = (left, right, *further), contraction.summed_axes(division)

    def on_device(*shards: jax.Array) -> jax.Array:
        return product(*shards)[None] if summed else product(*shards)

    def call(*operands: jax.Array) -> jax.Array:
        padded = [_padded(x, layout, mesh) for x, layout in zip(operands, of_operands, strict=True)]
        in_specs = tuple(map(spec_of_layout, of_operands))
        out_spec = spec_of_layout((summed, *of_result) if summed else of_result)
        axes = set(mesh.axis_names) - manual_axes()
        result = unchecked_region(on_device, mesh, axes, in_specs, out_spec)(*padded)
        # The sum is outside the region, so that XLA can scatter it to where it is needed.
        if summed and not keeps_terms:
            result = jax.lax.reduce_sum(result, (0,))
        return result[..., *map(slice, contraction.arrays[-1].shape)]

    return call


def fft_on_shards(equation: JaxprEqn, layout: Layout, mesh: Mesh) -> Callable[..., jax.Array]:
    """An FFT of an array that has this layout."""

    def on_device(x: jax.Array) -> jax.Array:
        # XLA's FFT for CPUs needs row-major arrays, but takes over the order of an adjacent gather.
        row_major = ArrayLayout(tuple(range(x.ndim)))
        result = equation.primitive.bind(with_layout_constraint(x, row_major), **equation.params)
        return with_layout_constraint(result, row_major)

    spec, axes = spec_of_layout(layout), set(mesh.axis_names) - manual_axes()
    return unchecked_region(on_device, mesh, axes, spec, spec)


def top_k_on_shards(equation: JaxprEqn, layout: Layout, mesh: Mesh) -> Callable[..., Any]:
    """The values and indices of ``top_k`` for an array that has this layout."""
    on_device = functools.partial(equation.primitive.bind, **equation.params)
    spec, axes = spec_of_layout(layout), set(mesh.axis_names) - manual_axes()
    return unchecked_region(on_device, mesh, axes, spec, spec)


def on_each_worker(equation: JaxprEqn, mesh: Mesh, manual: Axes) -> Callable[..., Any]:
    """An operation that ``vmap`` cannot map, in a region that is manual over these axes.

    They include those of the workers, so the mapped dim has size 1 there and can be dropped.
    """
    params = _params_in_region(equation)
    unmapped = one_by_one(lambda *operands: equation.primitive.bind(*operands, **params))

    def call(*operands: jax.Array) -> Any:
        axes = set(manual) - manual_axes()
        return (unchecked_region(unmapped, mesh, axes, P(), P()) if axes else unmapped)(*operands)

    return call


def _params_in_region(equation: JaxprEqn) -> dict[str, Any]:
    """The equation's parameters without ``out_sharding``, which is for the surrounding mesh."""
    return {name: None if name == "out_sharding" else x for name, x in equation.params.items()}


def on_devices(function: Any, mesh: Mesh, operands: Sequence[Layout], result: Layout) -> Any:
    """``function`` of each device's shards, with all axes manual."""
    axes = set(mesh.axis_names) - manual_axes()
    in_specs = tuple(map(spec_of_layout, operands))
    return unchecked_region(function, mesh, axes, in_specs, spec_of_layout(result))


def unchecked_region(function: Any, mesh: Mesh, axes: set[str], in_specs: Any, out_spec: P) -> Any:
    """A ``shard_map`` over these axes, for a function that is not differentiated."""
    return jax.shard_map(
        function,
        mesh=None if manual_axes() else mesh,  # a nested region uses the surrounding mesh
        in_specs=in_specs,
        out_specs=out_spec,
        axis_names=axes,
        check_vma=False,  # JAX cannot infer these types under two sharded vmaps
    )


def _padded(x: jax.Array, layout: Layout, mesh: Mesh) -> jax.Array:
    """``x`` with zeros appended to the dims that their axes do not divide."""
    ends = [-size % num_parts(axes, mesh) for size, axes in zip(x.shape, layout, strict=True)]
    return jax.lax.pad(x, np.zeros((), x.dtype), [(0, n, 0) for n in ends]) if any(ends) else x


def _with_halos(
    x: jax.Array, dim: int, halos: tuple[int, int], axes: Axes, mesh: Mesh
) -> jax.Array:
    """A shard between the edges of its neighbors; beyond the ends of the array there are zeros."""
    (before, after), size = halos, x.shape[dim]
    # ppermute numbers the devices in the order of the mesh's axes, whatever order it is given.
    in_mesh = tuple(axis for axis in mesh.axis_names if axis in axes)
    numbers = np.arange(num_parts(axes, mesh)).reshape([mesh.shape[axis] for axis in in_mesh])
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
