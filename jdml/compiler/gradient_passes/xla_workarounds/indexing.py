"""Chooses consistent shardings for a batched gather or scatter, and guards scatters of rows.

A batched dim, as in ``take_along_axis``, occurs in the operand, the indices and the slices (a
gather's result or a scatter's updates). If these arrays shard it differently, XLA's partitioner
merges their shardings, which costs communication:

- On three or more mesh axes, a gather can send many times the necessary bytes.
- Under the ``vmap`` over workers, XLA can swap the worker axis with another axis. With logits
  sharded by vocabulary and labels sharded by example, it then sends the logits between workers.

The pass in ``rewrite`` avoids both by applying the sharding constraints chosen here.

If ``seq`` or the batch's axes shard a dim unevenly, the pass also prepares each scatter:

- For GPUs, XLA simplifies a scatter with a single index to an update of a range, which can fail if
  its operand is replicated (see ``moves``). Optimization barriers separate it from its neighbors.
  A sweep on CPUs does not test this, because there it stays a scatter.
- If the devices do not divide the updates of a ``scatter-add``, the pass pads them with zeros, and
  it casts the indices to int32. Both reduce the bytes that XLA sends.
"""

import math
from collections.abc import Callable, Sequence

import jax
import numpy as np
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import (
    layout_to_spec,
    pad_to_divisible,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes, AxesPerDim
from jdml.tracing.dim_links import dim_links
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape


def is_batched_indexing(equation: JaxprEqn) -> bool:
    """Checks whether the equation is a gather or a scatter with batched dims."""
    is_indexing = (
        get_primitive_name(equation) == "gather" or get_op_kind(equation) is OpKind.SCATTER
    )
    return is_indexing and bool(equation.params["dimension_numbers"].operand_batching_dims)


def choose_consistent_specs(
    equation: JaxprEqn, layouts: Sequence[AxesPerDim], constrain_all: bool
) -> list[P | None]:
    """Returns constraints that shard the batched dims of all arrays like the indexed operand.

    Args:
      equation: A batched gather or scatter.
      layouts: The predicted mesh axes of each dim, for the equation's inputs and its result.
      constrain_all: Whether to constrain every array, so that they agree even if the prediction is
        wrong. Otherwise only the indices are constrained, and only if they are predicted to differ.

    Returns:
      A spec for each input and for the result, or None where no constraint is needed.
    """
    # Only a batched dim links the operand with the indices.
    links = [link.dims for link in dim_links(equation) if None not in link.dims]
    batched = list(zip(*links, strict=True))
    predicted = [
        [layout[dim] for dim in dims] for layout, dims in zip(layouts, batched, strict=True)
    ]
    target, specs = predicted[0], list[P | None]([None] * len(layouts))
    # A dim predicted to be unsharded everywhere stays unconstrained, since XLA may still shard it.
    is_split = [any(axes) for axes in zip(*predicted, strict=True)]
    if constrain_all and any(is_split):
        for position, (layout, dims) in enumerate(zip(layouts, batched, strict=True)):
            constrained = {dim: target[i] or None for i, dim in enumerate(dims) if is_split[i]}
            specs[position] = P(
                *(constrained.get(dim, P.UNCONSTRAINED) for dim in range(len(layout)))
            )
    if predicted[1] != target:
        axes_by_dim = dict(zip(batched[1], target, strict=True))
        specs[1] = layout_to_spec(tuple(axes_by_dim.get(dim, ()) for dim in range(len(layouts[1]))))
    return specs


def replace_scatter_of_rows(
    equation: JaxprEqn, layout: AxesPerDim, uneven: Sequence[Axes], mesh: Mesh
) -> Callable[..., jax.Array]:
    """Returns a scatter that the ``uneven`` axes can shard, given its updates' layout."""
    uneven_axes = {axis for axes in uneven for axis in axes}
    may_be_uneven = not all(map(uneven_axes.isdisjoint, layout))

    def scatter(operand: jax.Array, indices: jax.Array, updates: jax.Array) -> jax.Array:
        if indices.dtype != np.int32 and max(operand.shape, default=0) <= np.iinfo(np.int32).max:
            indices = _saturate_to_int32(indices)
        if get_primitive_name(equation) == "scatter-add" and may_be_uneven:
            return _add_even_updates(equation, layout, mesh, operand, indices, updates)
        return equation.primitive.bind(operand, indices, updates, **equation.params)

    has_one_index = math.prod(get_shape(equation.invars[1])[:-1]) == 1
    return between_barriers(scatter) if has_one_index else scatter


def between_barriers(scatter: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Keeps XLA from simplifying a scatter together with the operations before and after it."""

    def call(operand: jax.Array, indices: jax.Array, updates: jax.Array) -> jax.Array:
        result = scatter(jax.lax.optimization_barrier(operand), indices, updates)
        return jax.lax.optimization_barrier(result)

    return call


def _add_even_updates(
    equation: JaxprEqn, layout: AxesPerDim, mesh: Mesh, *operands: jax.Array
) -> jax.Array:
    """Runs a ``scatter-add``, with each uneven dim of its updates padded."""
    operand, indices, updates = operands
    params = equation.params
    numbers = params["dimension_numbers"]
    # These dims of the updates correspond, in order, to the leading dims of the indices.
    non_window = [dim for dim in range(updates.ndim) if dim not in numbers.update_window_dims]
    batched = [non_window[dim] for dim in numbers.scatter_indices_batching_dims]
    summed = [dim for dim in non_window if dim not in batched]
    layout = tuple(axes if dim in summed else () for dim, axes in enumerate(layout))
    padded_updates = pad_to_divisible(updates, layout, mesh)
    padded_indices = pad_to_divisible(indices, (*(layout[dim] for dim in non_window), ()), mesh)
    if padded_updates.shape != updates.shape:
        params = params | {"unique_indices": False, "indices_are_sorted": False}
    return equation.primitive.bind(operand, padded_indices, padded_updates, **params)


def _saturate_to_int32(indices: jax.Array) -> jax.Array:
    """Casts indices so that those out of bounds stay so."""
    own, target = np.iinfo(indices.dtype), np.iinfo(np.int32)
    lowest, highest = np.array([max(own.min, target.min), min(own.max, target.max)], indices.dtype)
    return jax.lax.clamp(lowest, indices, highest).astype(np.int32)
