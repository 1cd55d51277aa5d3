"""Finds the operations that sum over the batch, and computes them without their all-reduce.

If the batch is sharded over n devices, the gradient of a kernel, a bias or an embedding table is a
sum across devices. This module replaces such a source by an operation that returns partials. For a
bias gradient::

    db = dy.sum(0)                               # Before: [d], needs an all-reduce.
    partials = dy.reshape(n, b // n, d).sum(1)   # After: [n, d], needs no communication.

Summing the partials gives the original result, and the other modules of this package decide where
that happens. An operation that is not recognized here keeps the all-reduce that XLA inserts.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.expert_regions import is_routed_matmul
from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.analysis.ragged import GROUPED_DOT, PARTIAL, ROW
from jdml.compiler.gradient_passes.grouped_matmuls.layout import (
    choose_row_layout,
    with_partial_sums,
)
from jdml.compiler.gradient_passes.partial_gradients.arrays import (
    constrain_partials,
    is_sum_of_partials,
    reduce_to_axes,
)
from jdml.compiler.gradient_passes.partial_gradients.linear import (
    find_zero_arrays,
    get_enclosing_manual_axes,
)
from jdml.compiler.gradient_passes.xla_workarounds.contractions import (
    EinsumContraction,
    IndexPartitioning,
    describe_convolution,
    describe_grouped_dot,
    describe_matmul,
    partition_contraction,
)
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import (
    contraction_on_shards,
    grouped_dot_on_shards,
    map_over_shards,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import (
    Axes,
    AxesPerDim,
    ShardingEstimate,
    without_axes,
)
from jdml.sharding.constrain import constrain_to_spec
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.dim_links import get_aligned_dims
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import get_named_axes
from jdml.tracing.walk import is_float

_CONTRACTIONS = {
    "dot_general": describe_matmul,
    "conv_general_dilated": describe_convolution,
    GROUPED_DOT: describe_grouped_dot,
}


class PartialSumSource(NamedTuple):
    """A replacement for an operation that leaves its result unreduced.

    Attributes:
      function: Maps the operation's operands to the partials of its result.
      axes: The mesh axes that shard the leading dim of the partials.
      for_axes: Returns ``function`` for a subset of these axes, if the operation can sum over the
        others itself.
    """

    function: Callable[..., jax.Array]
    axes: Axes
    for_axes: Callable[[Axes], Callable[..., jax.Array]] | None = None

    def restrict_to(self, axes: Axes, mesh: Mesh) -> PartialSumSource | None:
        """Returns a source that is unreduced only over ``axes``; None unless they are a subset."""
        if not set(axes) <= set(self.axes):
            return None
        if self.for_axes is not None:
            return PartialSumSource(self.for_axes(axes), axes)
        return PartialSumSource(
            lambda *xs: reduce_to_axes(self.function(*xs), self.axes, axes, mesh), axes
        )


def find_batch_reductions(graph: DataflowGraph, with_counts: bool = False) -> list[GraphNode]:
    """Returns the nodes that sum over a batch dim, and whose result has no batch dim.

    ``with_counts`` includes sums of integers, such as the number of correct predictions.
    """
    has_batch, zeros = graph.get_dim_groups().has_batch_dim, find_zero_arrays(graph)

    def is_sum(node: GraphNode) -> bool:
        if node.name == "scatter-add":  # The gradient of an embedding lookup.
            return node.operands[0] in zeros and has_batch(node.operands[2])
        if is_routed_matmul(node.equations[-1]):
            # An earlier pass may have left this sum in partials already.
            return node.params["indices"].result[0] not in (ROW, PARTIAL)
        is_known = node.name in (*_CONTRACTIONS, "reduce_sum")
        return is_known and any(map(has_batch, node.operands[:2]))

    def is_wanted(node: GraphNode) -> bool:
        return is_float(node.results[0]) or (with_counts and node.name == "reduce_sum")

    return [x for x in graph.nodes if is_sum(x) and is_wanted(x) and not has_batch(x.results[0])]


def find_transposed_matmuls(graph: DataflowGraph) -> set[GraphArray]:
    """Returns the matmul results whose following transpose is equivalent to swapping the operands.

    JAX computes the gradient of ``x @ kernel`` in this way.
    """
    orders = {x.results[0]: _get_swapped_order(x) for x in graph.nodes if x.name == "dot_general"}
    return {
        x.operands[0]
        for x in graph.nodes
        if x.name == "transpose"
        and orders.get(x.operands[0]) == tuple(get_aligned_dims(x.equations[-1]).values())
    }


def make_partial_sum_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh, is_transposed: bool = False
) -> PartialSumSource | None:
    """Returns the source for a sum over the batch, or None if it is unsharded or unsupported.

    Args:
      node: A node from :func:`find_batch_reductions`.
      estimate: The estimated sharding of each array.
      mesh: The device mesh.
      is_transposed: Whether the node's result is in :func:`find_transposed_matmuls`.
    """
    source: PartialSumSource | None
    if is_routed_matmul(equation := node.equations[-1]):
        # The gradient stays in its expert region, which
        # jdml.compiler.gradient_passes.grouped_matmuls forms later.
        layout = choose_row_layout(equation, node.results[0], estimate)
        for_axes = functools.partial(with_partial_sums, equation, layout, mesh)
        source = PartialSumSource(for_axes(layout.partial_axes), layout.partial_axes, for_axes)
    elif node.name in _CONTRACTIONS:
        source = _make_contraction_source(node, estimate, mesh, is_transposed)
    elif node.name == "reduce_sum":
        source = _make_reduce_sum_source(node, estimate, mesh)
    else:
        source = _make_embedding_source(node, estimate, mesh) or _make_scatter_source(
            node, estimate, mesh
        )
    return source if source is not None and source.axes else None


def find_device_reductions(graph: DataflowGraph, axes: Axes) -> dict[GraphArray, PartialSumSource]:
    """Returns a source for each ``psum`` over ``axes``, and for each sum from an earlier pass."""
    sources = {}
    for node in graph.nodes:
        equation = node.equations[-1]
        if is_sum_of_partials(equation, axes):
            sources[node.results[0]] = PartialSumSource(lambda partials: partials, axes)
        elif _is_psum_over(node, axes):
            other_axes = tuple(axis for axis in node.params["axes"] if axis not in axes)
            sources[node.results[0]] = PartialSumSource(
                functools.partial(_get_local_partial, other_axes), axes
            )
    return sources


def _is_psum_over(node: GraphNode, axes: Axes) -> bool:
    if node.name not in ("psum", "psum_invariant") or node.params.get("axis_index_groups"):
        return False
    # Under vmap, a psum may refer to a vmapped axis or to an array dim instead of a mesh axis.
    is_on_mesh = get_enclosing_manual_axes(node).issuperset(node.params["axes"])
    is_one_float = len(node.results) == 1 and is_float(node.results[0])
    return is_on_mesh and is_one_float and get_named_axes(node.equations[-1]).issuperset(axes)


def _get_local_partial(other_axes: Axes, x: jax.Array) -> jax.Array:
    """Returns the local partial sum inside a ``shard_map``, reduced over ``other_axes`` only."""
    return (jax.lax.psum(x, other_axes) if other_axes else jnp.asarray(x))[None]


def _make_contraction_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh, is_transposed: bool
) -> PartialSumSource:
    """Returns the source for a matmul or convolution that computes a kernel's gradient."""
    contraction = _CONTRACTIONS[node.name](node)
    layouts = [estimate.get_layout(array) for array in contraction.arrays]
    # Ignore the batch axes in the result's sharding. If the kernel must stay sharded over one of
    # them, an operand is sharded in the same way.
    layouts[-1] = without_axes(layouts[-1], estimate.batch_axes)
    partitioning = partition_contraction(contraction, layouts, estimate.sizes)
    axes = contraction.summed_axes(partitioning)
    # A DotAlgorithm, unlike a pair of precisions, may treat its two operands differently.
    may_swap = is_transposed and isinstance(node.params["precision"], tuple | None)
    if may_swap and axes and platform(mesh) == "cpu":
        return PartialSumSource(_make_swapped_matmul(node, contraction, partitioning, mesh), axes)
    on_shards = grouped_dot_on_shards if node.name == GROUPED_DOT else contraction_on_shards
    return PartialSumSource(
        on_shards(node.equations[-1], contraction, partitioning, mesh, keep_partial_sums=True), axes
    )


def _get_swapped_order(node: GraphNode) -> tuple[int, ...]:
    """Returns the permutation of a matmul's result dims that swapping its operands causes."""
    (contracted, _), (batched, _) = node.params["dimension_numbers"]
    left_start, right_start = len(batched), len(node.operands[0].shape) - len(contracted)
    return (
        *range(left_start),
        *range(right_start, len(node.results[0].shape)),
        *range(left_start, right_start),
    )


def _make_swapped_matmul(
    node: GraphNode, contraction: EinsumContraction, partitioning: IndexPartitioning, mesh: Mesh
) -> Callable[..., jax.Array]:
    """Returns a function that computes a matmul's partials with swapped operands and a transpose.

    This transpose cancels the one that follows the matmul. XLA folds a transpose into a plain
    matmul, but not across the leading dim of partials. Its CPU backend would then copy each
    gradient element by element, which takes as long as the matmul.
    """
    equation, order = node.equations[-1], _get_swapped_order(node)
    (left, right, result), (left_indices, right_indices, result_indices) = contraction[:2]
    params = dict(equation.params)
    params["dimension_numbers"] = tuple(pair[::-1] for pair in params["dimension_numbers"])
    params["precision"] = params["precision"] and params["precision"][::-1]
    dims, shape = (tuple(xs[i] for i in order) for xs in (result.dims, result.shape))
    swapped = EinsumContraction(
        (right, left, dataclasses.replace(result, dims=dims, shape=shape)),
        (right_indices, left_indices, [result_indices[i] for i in order]),
    )
    matmul = contraction_on_shards(
        equation.replace(params=params), swapped, partitioning, mesh, keep_partial_sums=True
    )
    # Undo the permutation, leaving the device dim of the partials in front.
    inverse_order = (0, *(1 + order.index(i) for i in range(len(order))))
    return lambda x, y: jax.lax.transpose(matmul(y, x), inverse_order)


def _make_reduce_sum_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh
) -> PartialSumSource | None:
    """Returns the source for a ``reduce_sum``, such as the gradient of a bias, or None."""
    sharded_dim = _find_sharded_batch_dim(node.operands[0], node.params["axes"], estimate, mesh)
    if sharded_dim is None:
        return None
    dim, axes = sharded_dim

    def compute_partials(x: jax.Array) -> jax.Array:
        return _apply_per_device(node, axes, mesh, [_split_by_device(x, dim, axes, mesh)])

    return PartialSumSource(compute_partials, axes)


def _make_embedding_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh
) -> PartialSumSource | None:
    """Returns the source for an embedding table's gradient.

    The result is None unless the scatter adds entire rows, and the batch is sharded evenly.
    """
    (table, indices, rows), numbers = node.operands, node.params["dimension_numbers"]
    num_leading = len(indices.dims) - 1
    batch_layout = estimate.get_layout(rows)[:num_leading]
    adds_rows = (
        tuple(numbers.inserted_window_dims) == tuple(numbers.scatter_dims_to_operand_dims) == (0,)
        and tuple(numbers.update_window_dims) == tuple(range(num_leading, len(rows.dims)))
        and rows.shape[num_leading:] == table.shape[1:]
    )
    sizes = zip(rows.shape, batch_layout, strict=False)
    if not adds_rows or any(size % count_shards(axes, mesh) for size, axes in sizes):
        return None
    # A layout has one tuple of mesh axes per dim, so this sum concatenates them.
    axes = sum(batch_layout, ())
    table_layout: AxesPerDim = without_axes(estimate.get_layout(node.results[0]), axes)

    def on_device(local_ids: jax.Array, ids: jax.Array, rows: jax.Array) -> jax.Array:
        """Scatters ``rows`` into the local table shard, which holds the ids ``local_ids``."""
        ids = ids.astype(local_ids.dtype)
        if node.params["mode"] == jax.lax.GatherScatterMode.CLIP:
            ids = jnp.clip(ids, 0, table.shape[0] - 1)
        zeros = jnp.zeros((len(local_ids), *rows.shape[num_leading:]), rows.dtype)
        # If the vocabulary is sharded, rows that belong to other devices are dropped.
        return jax.lax.scatter_add(zeros, ids - local_ids[0], rows, numbers, mode="drop")[None]

    def compute_partials(zeros: jax.Array, ids: jax.Array, rows: jax.Array) -> jax.Array:
        layouts = [table_layout[:1], batch_layout, (*batch_layout, *table_layout[1:])]
        sharded_scatter = map_over_shards(on_device, mesh, layouts, (axes, *table_layout))
        return sharded_scatter(jnp.arange(len(zeros)), ids, rows)

    return PartialSumSource(compute_partials, axes)


def _make_scatter_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh
) -> PartialSumSource | None:
    """Returns the source for any other scatter into zeros, as for relative position biases."""
    updates, numbers = node.operands[2], node.params["dimension_numbers"]
    # These dims of the updates correspond to those of the indices, in order.
    scattered = [i for i in range(len(updates.dims)) if i not in numbers.update_window_dims]
    sharded_dim = _find_sharded_batch_dim(updates, scattered, estimate, mesh)
    if (
        sharded_dim is None
        or scattered.index(sharded_dim[0]) in numbers.scatter_indices_batching_dims
    ):
        return None
    dim, axes = sharded_dim

    def compute_partials(zeros: jax.Array, indices: jax.Array, updates: jax.Array) -> jax.Array:
        operands = [
            constrain_partials(jax.lax.broadcast(zeros, (count_shards(axes, mesh),)), axes, mesh),
            _split_by_device(indices, scattered.index(dim), axes, mesh),
            _split_by_device(updates, dim, axes, mesh),
        ]
        return _apply_per_device(node, axes, mesh, operands)

    return PartialSumSource(compute_partials, axes)


def _find_sharded_batch_dim(
    array: GraphArray, summed: Sequence[int], estimate: ShardingEstimate, mesh: Mesh
) -> tuple[int, Axes] | None:
    """Returns ``(dim, mesh axes)`` of the first evenly sharded batch dim in ``summed``, or None."""
    layout, groups = estimate.get_layout(array), estimate.dim_groups
    for dim in summed:
        is_batch = groups.get_groups(array)[dim] in groups.batch
        if is_batch and layout[dim] and array.shape[dim] % count_shards(layout[dim], mesh) == 0:
            return dim, layout[dim]
    return None


def _split_by_device(x: jax.Array, dim: int, axes: Axes, mesh: Mesh) -> jax.Array:
    """Splits ``dim`` into the shards of the devices, and stacks them along a new leading dim."""
    count = count_shards(axes, mesh)
    shape = (*x.shape[:dim], count, x.shape[dim] // count, *x.shape[dim + 1 :])
    spec: list[Any] = [P.UNCONSTRAINED] * len(shape)
    spec[dim : dim + 2] = axes, None
    return jnp.moveaxis(constrain_to_spec(x.reshape(shape), P(*spec), mesh), dim, 0)


def _apply_per_device(
    node: GraphNode, axes: Axes, mesh: Mesh, operands: list[jax.Array]
) -> jax.Array:
    """Maps the node's equation over the leading device dim of the operands."""
    (partials,) = jax.vmap(functools.partial(bind, node.equations[-1]))(operands)
    return constrain_partials(partials, axes, mesh)
