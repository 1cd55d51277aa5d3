"""The operations that sum over the samples, each with a function that leaves out that sum."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.sharding.divisibility import count_shards
from jdml.sharding.partial_gradients.arrays import (
    constrain_partials,
    constrain_to_spec,
    is_sum_of_partials,
    reduce_to_axes,
)
from jdml.sharding.partial_gradients.linear import find_zero_arrays, get_enclosing_manual_axes
from jdml.sharding.platforms import platform
from jdml.sharding.xla_workarounds.contractions import (
    EinsumContraction,
    IndexPartitioning,
    describe_convolution,
    describe_grouped_dot,
    describe_matmul,
    partition_contraction,
)
from jdml.sharding.xla_workarounds.manual_ops import (
    contraction_on_shards,
    grouped_dot_on_shards,
    map_over_shards,
)
from jdml.sharding.xla_workarounds.sharding_estimate import (
    Axes,
    AxesPerDim,
    ShardingEstimate,
    without_axes,
)
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphNode
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import get_named_axes
from jdml.tracing.ragged import GROUPED_DOT
from jdml.tracing.walk import is_float

_CONTRACTIONS = {
    "dot_general": describe_matmul,
    "conv_general_dilated": describe_convolution,
    GROUPED_DOT: describe_grouped_dot,
}


class PartialSumSource(NamedTuple):
    """A function of an operation's operands, which gives a term for each device along ``axes``."""

    function: Callable[..., jax.Array]
    axes: Axes

    def restrict_to(self, axes: Axes, mesh: Mesh) -> "PartialSumSource | None":
        """The source that has summed over its other axes; None if it lacks one of these."""
        if not set(axes) <= set(self.axes):
            return None
        return PartialSumSource(
            lambda *xs: reduce_to_axes(self.function(*xs), self.axes, axes, mesh), axes
        )


def find_batch_reductions(graph: DataflowGraph, with_counts: bool = False) -> list[GraphNode]:
    """The nodes that take arrays with samples to an array without them, by a sum.

    ``with_counts`` includes sums of integers, such as the number of right predictions.
    """
    has_batch, zeros = graph.get_dim_groups().has_batch_dim, find_zero_arrays(graph)

    def is_sum(node: GraphNode) -> bool:
        if node.name == "scatter-add":  # the gradient of a look-up
            return node.operands[0] in zeros and has_batch(node.operands[2])
        is_known = node.name in (*_CONTRACTIONS, "reduce_sum")
        return is_known and any(map(has_batch, node.operands[:2]))

    def is_wanted(node: GraphNode) -> bool:
        return is_float(node.results[0]) or (with_counts and node.name == "reduce_sum")

    return [x for x in graph.nodes if is_sum(x) and is_wanted(x) and not has_batch(x.results[0])]


def find_transposed_matmuls(graph: DataflowGraph) -> set[GraphArray]:
    """The results of matmuls that are transposed to the order which swapped operands would give.

    JAX computes the gradient of ``x @ kernel`` in this way.
    """
    orders = {x.results[0]: _get_swapped_order(x) for x in graph.nodes if x.name == "dot_general"}
    return {
        x.operands[0]
        for x in graph.nodes
        if x.name == "transpose" and orders.get(x.operands[0]) == tuple(x.params["permutation"])
    }


def make_partial_sum_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh, is_transposed: bool = False
) -> PartialSumSource | None:
    """For one of :func:`sums_over_samples`; None if no axis splits what it sums over.

    ``is_transposed`` says that its result is among :func:`transposed_products`.
    """
    source: PartialSumSource | None
    if node.name in _CONTRACTIONS:
        source = _make_contraction_source(node, estimate, mesh, is_transposed)
    elif node.name == "reduce_sum":
        source = _make_reduce_sum_source(node, estimate, mesh)
    else:
        source = _make_embedding_source(node, estimate, mesh) or _make_scatter_source(
            node, estimate, mesh
        )
    return source if source is not None and source.axes else None


def find_device_reductions(graph: DataflowGraph, axes: Axes) -> dict[GraphArray, PartialSumSource]:
    """The sums whose terms the graph shows: those of earlier passes, and each ``psum``."""
    sources = {}
    for node in graph.nodes:
        equation = node.equations[-1]
        if is_sum_of_partials(equation, axes):
            sources[node.results[0]] = PartialSumSource(lambda terms: terms, axes)
        elif _is_psum_over(node, axes):
            others = tuple(axis for axis in node.params["axes"] if axis not in axes)
            sources[node.results[0]] = PartialSumSource(
                functools.partial(_get_local_partial, others), axes
            )
    return sources


def _is_psum_over(node: GraphNode, axes: Axes) -> bool:
    if node.name not in ("psum", "psum_invariant") or node.params.get("axis_index_groups"):
        return False
    # Under a vmap, a psum may name a mapped axis, or a dim by its number.
    is_on_mesh = get_enclosing_manual_axes(node).issuperset(node.params["axes"])
    is_one_float = len(node.results) == 1 and is_float(node.results[0])
    return is_on_mesh and is_one_float and get_named_axes(node.equations[-1]).issuperset(axes)


def _get_local_partial(other_axes: Axes, x: jax.Array) -> jax.Array:
    return (jax.lax.psum(x, other_axes) if other_axes else jnp.asarray(x))[None]


def _make_contraction_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh, is_transposed: bool
) -> PartialSumSource:
    """For the matmul or the convolution that gives a kernel's gradient."""
    contraction = _CONTRACTIONS[node.name](node)
    layouts = [estimate.get_layout(array) for array in contraction.arrays]
    # A kernel that stays split along a batch axis has an operand that is split in the same way.
    layouts[-1] = without_axes(layouts[-1], estimate.batch_axes)
    division = partition_contraction(contraction, layouts, estimate.sizes)
    axes = contraction.summed_axes(division)
    # A DotAlgorithm, unlike a pair of precisions, may treat its two operands differently.
    may_swap = is_transposed and isinstance(node.params["precision"], tuple | None)
    if may_swap and axes and platform(mesh) == "cpu":
        return PartialSumSource(_make_swapped_matmul(node, contraction, division, mesh), axes)
    divided = grouped_dot_on_shards if node.name == GROUPED_DOT else contraction_on_shards
    return PartialSumSource(
        divided(node.equations[-1], contraction, division, mesh, keeps_terms=True), axes
    )


def _get_swapped_order(node: GraphNode) -> tuple[int, ...]:
    """The dims of a matmul's result, in the order that they have if its operands are swapped."""
    (summed, _), (batched, _) = node.params["dimension_numbers"]
    first, second = len(batched), len(node.operands[0].shape) - len(summed)
    return (*range(first), *range(second, len(node.results[0].shape)), *range(first, second))


def _make_swapped_matmul(
    node: GraphNode, contraction: EinsumContraction, partitioning: IndexPartitioning, mesh: Mesh
) -> Callable[..., jax.Array]:
    """The terms of a matmul, as a transpose that cancels the one which follows.

    XLA folds a transpose into a plain matmul, but not across the dim of the terms. Its CPU back end
    would then copy each gradient element by element, which takes as long as the matmul.
    """
    equation, order = node.equations[-1], _get_swapped_order(node)
    (left, right, result), (of_left, of_right, of_result) = contraction[:2]
    params = dict(equation.params)
    params["dimension_numbers"] = tuple(pair[::-1] for pair in params["dimension_numbers"])
    params["precision"] = params["precision"] and params["precision"][::-1]
    dims, shape = (tuple(xs[i] for i in order) for xs in (result.dims, result.shape))
    swapped = EinsumContraction(
        (right, left, dataclasses.replace(result, dims=dims, shape=shape)),
        (of_right, of_left, [of_result[i] for i in order]),
    )
    product = contraction_on_shards(
        equation.replace(params=params), swapped, partitioning, mesh, keep_partial_sums=True
    )
    back = (0, *(1 + order.index(i) for i in range(len(order))))
    return lambda x, y: jax.lax.transpose(product(y, x), back)


def _make_reduce_sum_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh
) -> PartialSumSource | None:
    """For the sum that gives the gradient of a bias, for example."""
    found = _find_sharded_batch_dim(node.operands[0], node.params["axes"], estimate, mesh)
    if found is None:
        return None
    dim, axes = found

    def terms(x: jax.Array) -> jax.Array:
        return _apply_per_device(node, axes, mesh, [_split_by_device(x, dim, axes, mesh)])

    return PartialSumSource(terms, axes)


def _make_embedding_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh
) -> PartialSumSource | None:
    """For the scatter that gives an embedding table's gradient; None unless it adds whole rows."""
    (table, indices, rows), numbers = node.operands, node.params["dimension_numbers"]
    num_leading = len(indices.dims) - 1
    of_samples = estimate.get_layout(rows)[:num_leading]
    adds_rows = (
        tuple(numbers.inserted_window_dims) == tuple(numbers.scatter_dims_to_operand_dims) == (0,)
        and tuple(numbers.update_window_dims) == tuple(range(num_leading, len(rows.dims)))
        and rows.shape[num_leading:] == table.shape[1:]
    )
    sizes = zip(rows.shape, of_samples, strict=False)
    if not adds_rows or any(size % count_shards(axes, mesh) for size, axes in sizes):
        return None
    axes = sum(of_samples, ())
    of_table: AxesPerDim = without_axes(estimate.get_layout(node.results[0]), axes)

    def on_device(own_ids: jax.Array, ids: jax.Array, rows: jax.Array) -> jax.Array:
        ids = ids.astype(own_ids.dtype)
        if node.params["mode"] == jax.lax.GatherScatterMode.CLIP:
            ids = jnp.clip(ids, 0, table.shape[0] - 1)
        zeros = jnp.zeros((len(own_ids), *rows.shape[num_leading:]), rows.dtype)
        # If an axis splits the vocabulary, the rows of the other devices are dropped.
        return jax.lax.scatter_add(zeros, ids - own_ids[0], rows, numbers, mode="drop")[None]

    def terms(zeros: jax.Array, ids: jax.Array, rows: jax.Array) -> jax.Array:
        layouts = [of_table[:1], of_samples, (*of_samples, *of_table[1:])]
        region = map_over_shards(on_device, mesh, layouts, (axes, *of_table))
        return region(jnp.arange(len(zeros)), ids, rows)

    return PartialSumSource(terms, axes)


def _make_scatter_source(
    node: GraphNode, estimate: ShardingEstimate, mesh: Mesh
) -> PartialSumSource | None:
    """For any other scatter into zeros, as of a table of relative positions."""
    updates, numbers = node.operands[2], node.params["dimension_numbers"]
    # These dims of the updates correspond to those of the indices, in order.
    scattered = [i for i in range(len(updates.dims)) if i not in numbers.update_window_dims]
    found = _find_sharded_batch_dim(updates, scattered, estimate, mesh)
    if found is None or scattered.index(found[0]) in numbers.scatter_indices_batching_dims:
        return None
    dim, axes = found

    def terms(zeros: jax.Array, indices: jax.Array, updates: jax.Array) -> jax.Array:
        operands = [
            constrain_partials(jax.lax.broadcast(zeros, (count_shards(axes, mesh),)), axes, mesh),
            _split_by_device(indices, scattered.index(dim), axes, mesh),
            _split_by_device(updates, dim, axes, mesh),
        ]
        return _apply_per_device(node, axes, mesh, operands)

    return PartialSumSource(terms, axes)


def _find_sharded_batch_dim(
    array: GraphArray, summed: Sequence[int], estimate: ShardingEstimate, mesh: Mesh
) -> tuple[int, Axes] | None:
    """The first of the ``summed`` dims whose samples are split evenly, and the axes that do it."""
    layout, classes = estimate.get_layout(array), estimate.dim_groups
    for dim in summed:
        has_samples = classes.get_groups(array)[dim] in classes.batch
        if has_samples and layout[dim] and array.shape[dim] % count_shards(layout[dim], mesh) == 0:
            return dim, layout[dim]
    return None


def _split_by_device(x: jax.Array, dim: int, axes: Axes, mesh: Mesh) -> jax.Array:
    """The samples of each device, along a new leading dim."""
    count = count_shards(axes, mesh)
    shape = (*x.shape[:dim], count, x.shape[dim] // count, *x.shape[dim + 1 :])
    spec: list[Any] = [P.UNCONSTRAINED] * len(shape)
    spec[dim : dim + 2] = axes, None
    return jnp.moveaxis(constrain_to_spec(x.reshape(shape), P(*spec), mesh), dim, 0)


def _apply_per_device(
    node: GraphNode, axes: Axes, mesh: Mesh, operands: list[jax.Array]
) -> jax.Array:
    (terms,) = jax.vmap(functools.partial(bind, node.equations[-1]))(operands)
    return constrain_partials(terms, axes, mesh)
