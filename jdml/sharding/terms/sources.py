"""The operations that sum over the samples, each with a function that leaves out that sum."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.sharding.fit import num_parts
from jdml.sharding.guard.contractions import (
    Contraction,
    Division,
    divide,
    of_convolution,
    of_grouped_dot,
    of_matmul,
)
from jdml.sharding.guard.estimate import Axes, Estimate, Layout, without_axes
from jdml.sharding.guard.manual import grouped_dot_on_shards, on_devices, on_shards
from jdml.sharding.platforms import platform
from jdml.sharding.terms.arrays import constrained, fewer_terms, is_total, on_their_devices
from jdml.sharding.terms.linear import manual_around, zeros_in
from jdml.tracing.graph import Array, Graph, Node
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import named_axes
from jdml.tracing.ragged import GROUPED_DOT
from jdml.tracing.walk import is_float

_CONTRACTIONS = {
    "dot_general": of_matmul,
    "conv_general_dilated": of_convolution,
    GROUPED_DOT: of_grouped_dot,
}


class Source(NamedTuple):
    """A function of an operation's operands, which gives a term for each device along ``axes``."""

    function: Callable[..., jax.Array]
    axes: Axes

    def along(self, axes: Axes, mesh: Mesh) -> "Source | None":
        """The source that has summed over its other axes; None if it lacks one of these."""
        if not set(axes) <= set(self.axes):
            return None
        return Source(lambda *xs: fewer_terms(self.function(*xs), self.axes, axes, mesh), axes)


def sums_over_samples(graph: Graph, with_counts: bool = False) -> list[Node]:
    """The nodes that take arrays with samples to an array without them, by a sum.

    ``with_counts`` includes sums of integers, such as the number of right predictions.
    """
    has_batch, zeros = graph.classes().has_batch, zeros_in(graph)

    def is_sum(node: Node) -> bool:
        if node.name == "scatter-add":  # the gradient of a look-up
            return node.operands[0] in zeros and has_batch(node.operands[2])
        is_known = node.name in (*_CONTRACTIONS, "reduce_sum")
        return is_known and any(map(has_batch, node.operands[:2]))

    def is_wanted(node: Node) -> bool:
        return is_float(node.results[0]) or (with_counts and node.name == "reduce_sum")

    return [x for x in graph.nodes if is_sum(x) and is_wanted(x) and not has_batch(x.results[0])]


def transposed_products(graph: Graph) -> set[Array]:
    """The results of matmuls that are transposed to the order which swapped operands would give.

    JAX computes the gradient of ``x @ kernel`` in this way.
    """
    orders = {x.results[0]: _swapped_order(x) for x in graph.nodes if x.name == "dot_general"}
    return {
        x.operands[0]
        for x in graph.nodes
        if x.name == "transpose" and orders.get(x.operands[0]) == tuple(x.params["permutation"])
    }


def source_of_samples(
    node: Node, estimate: Estimate, mesh: Mesh, is_transposed: bool = False
) -> Source | None:
    """For one of :func:`sums_over_samples`; None if no axis splits what it sums over.

    ``is_transposed`` says that its result is among :func:`transposed_products`.
    """
    source: Source | None
    if node.name in _CONTRACTIONS:
        source = _of_contraction(node, estimate, mesh, is_transposed)
    elif node.name == "reduce_sum":
        source = _of_reduction(node, estimate, mesh)
    else:
        source = _of_rows(node, estimate, mesh) or _of_scatter(node, estimate, mesh)
    return source if source is not None and source.axes else None


def sums_over_devices(graph: Graph, axes: Axes) -> dict[Array, Source]:
    """The sums whose terms the graph shows: those of earlier passes, and each ``psum``."""
    sources = {}
    for node in graph.nodes:
        equation = node.equations[-1]
        if is_total(equation, axes):
            sources[node.results[0]] = Source(lambda terms: terms, axes)
        elif _is_psum_over(node, axes):
            others = tuple(axis for axis in node.params["axes"] if axis not in axes)
            sources[node.results[0]] = Source(functools.partial(_own_term, others), axes)
    return sources


def _is_psum_over(node: Node, axes: Axes) -> bool:
    if node.name not in ("psum", "psum_invariant") or node.params.get("axis_index_groups"):
        return False
    # Under a vmap, a psum may name a mapped axis, or a dim by its number.
    is_on_mesh = manual_around(node).issuperset(node.params["axes"])
    is_one_float = len(node.results) == 1 and is_float(node.results[0])
    return is_on_mesh and is_one_float and named_axes(node.equations[-1]).issuperset(axes)


def _own_term(others: Axes, x: jax.Array) -> jax.Array:
    return (jax.lax.psum(x, others) if others else jnp.asarray(x))[None]


def _of_contraction(node: Node, estimate: Estimate, mesh: Mesh, is_transposed: bool) -> Source:
    """For the matmul or the convolution that gives a kernel's gradient."""
    contraction = _CONTRACTIONS[node.name](node)
    layouts = [estimate.of(array) for array in contraction.arrays]
    # A kernel that stays split along a batch axis has an operand that is split in the same way.
    layouts[-1] = without_axes(layouts[-1], estimate.batch_axes)
    division = divide(contraction, layouts, estimate.sizes)
    axes = contraction.summed_axes(division)
    # A DotAlgorithm, unlike a pair of precisions, may treat its two operands differently.
    may_swap = is_transposed and isinstance(node.params["precision"], tuple | None)
    if may_swap and axes and platform(mesh) == "cpu":
        return Source(_with_swapped_operands(node, contraction, division, mesh), axes)
    divided = grouped_dot_on_shards if node.name == GROUPED_DOT else on_shards
    return Source(divided(node.equations[-1], contraction, division, mesh, keeps_terms=True), axes)


def _swapped_order(node: Node) -> tuple[int, ...]:
    """The dims of a matmul's result, in the order that they have if its operands are swapped."""
    (summed, _), (batched, _) = node.params["dimension_numbers"]
    first, second = len(batched), len(node.operands[0].shape) - len(summed)
    return (*range(first), *range(second, len(node.results[0].shape)), *range(first, second))


def _with_swapped_operands(
    node: Node, contraction: Contraction, division: Division, mesh: Mesh
) -> Callable[..., jax.Array]:
    """The terms of a matmul, as a transpose that cancels the one which follows.

    XLA folds a transpose into a plain matmul, but not across the dim of the terms. Its CPU back end
    would then copy each gradient element by element, which takes as long as the matmul.
    """
    equation, order = node.equations[-1], _swapped_order(node)
    (left, right, result), (of_left, of_right, of_result) = contraction[:2]
    params = dict(equation.params)
    params["dimension_numbers"] = tuple(pair[::-1] for pair in params["dimension_numbers"])
    params["precision"] = params["precision"] and params["precision"][::-1]
    dims, shape = (tuple(xs[i] for i in order) for xs in (result.dims, result.shape))
    swapped = Contraction(
        (right, left, dataclasses.replace(result, dims=dims, shape=shape)),
        (of_right, of_left, [of_result[i] for i in order]),
    )
    product = on_shards(equation.replace(params=params), swapped, division, mesh, keeps_terms=True)
    back = (0, *(1 + order.index(i) for i in range(len(order))))
    return lambda x, y: jax.lax.transpose(product(y, x), back)


def _of_reduction(node: Node, estimate: Estimate, mesh: Mesh) -> Source | None:
    """For the sum that gives the gradient of a bias, for example."""
    found = _split_samples(node.operands[0], node.params["axes"], estimate, mesh)
    if found is None:
        return None
    dim, axes = found

    def terms(x: jax.Array) -> jax.Array:
        return _each_device(node, axes, mesh, [_by_device(x, dim, axes, mesh)])

    return Source(terms, axes)


def _of_rows(node: Node, estimate: Estimate, mesh: Mesh) -> Source | None:
    """For the scatter that gives an embedding table's gradient; None unless it adds whole rows."""
    (table, indices, rows), numbers = node.operands, node.params["dimension_numbers"]
    num_leading = len(indices.dims) - 1
    of_samples = estimate.of(rows)[:num_leading]
    adds_rows = (
        tuple(numbers.inserted_window_dims) == tuple(numbers.scatter_dims_to_operand_dims) == (0,)
        and tuple(numbers.update_window_dims) == tuple(range(num_leading, len(rows.dims)))
        and rows.shape[num_leading:] == table.shape[1:]
    )
    sizes = zip(rows.shape, of_samples, strict=False)
    if not adds_rows or any(size % num_parts(axes, mesh) for size, axes in sizes):
        return None
    axes = sum(of_samples, ())
    of_table: Layout = without_axes(estimate.of(node.results[0]), axes)

    def on_device(own_ids: jax.Array, ids: jax.Array, rows: jax.Array) -> jax.Array:
        ids = ids.astype(own_ids.dtype)
        if node.params["mode"] == jax.lax.GatherScatterMode.CLIP:
            ids = jnp.clip(ids, 0, table.shape[0] - 1)
        zeros = jnp.zeros((len(own_ids), *rows.shape[num_leading:]), rows.dtype)
        # If an axis splits the vocabulary, the rows of the other devices are dropped.
        return jax.lax.scatter_add(zeros, ids - own_ids[0], rows, numbers, mode="drop")[None]

    def terms(zeros: jax.Array, ids: jax.Array, rows: jax.Array) -> jax.Array:
        layouts = [of_table[:1], of_samples, (*of_samples, *of_table[1:])]
        region = on_devices(on_device, mesh, layouts, (axes, *of_table))
        return region(jnp.arange(len(zeros)), ids, rows)

    return Source(terms, axes)


def _of_scatter(node: Node, estimate: Estimate, mesh: Mesh) -> Source | None:
    """For any other scatter into zeros, as of a table of relative positions."""
    updates, numbers = node.operands[2], node.params["dimension_numbers"]
    # These dims of the updates correspond to those of the indices, in order.
    scattered = [i for i in range(len(updates.dims)) if i not in numbers.update_window_dims]
    found = _split_samples(updates, scattered, estimate, mesh)
    if found is None or scattered.index(found[0]) in numbers.scatter_indices_batching_dims:
        return None
    dim, axes = found

    def terms(zeros: jax.Array, indices: jax.Array, updates: jax.Array) -> jax.Array:
        operands = [
            on_their_devices(jax.lax.broadcast(zeros, (num_parts(axes, mesh),)), axes, mesh),
            _by_device(indices, scattered.index(dim), axes, mesh),
            _by_device(updates, dim, axes, mesh),
        ]
        return _each_device(node, axes, mesh, operands)

    return Source(terms, axes)


def _split_samples(
    array: Array, summed: Sequence[int], estimate: Estimate, mesh: Mesh
) -> tuple[int, Axes] | None:
    """The first of the ``summed`` dims whose samples are split evenly, and the axes that do it."""
    layout, classes = estimate.of(array), estimate.classes
    for dim in summed:
        has_samples = classes.of(array)[dim] in classes.batch
        if has_samples and layout[dim] and array.shape[dim] % num_parts(layout[dim], mesh) == 0:
            return dim, layout[dim]
    return None


def _by_device(x: jax.Array, dim: int, axes: Axes, mesh: Mesh) -> jax.Array:
    """The samples of each device, along a new leading dim."""
    count = num_parts(axes, mesh)
    shape = (*x.shape[:dim], count, x.shape[dim] // count, *x.shape[dim + 1 :])
    spec: list[Any] = [P.UNCONSTRAINED] * len(shape)
    spec[dim : dim + 2] = axes, None
    return jnp.moveaxis(constrained(x.reshape(shape), P(*spec), mesh), dim, 0)


def _each_device(node: Node, axes: Axes, mesh: Mesh, operands: list[jax.Array]) -> jax.Array:
    (terms,) = jax.vmap(functools.partial(bind, node.equations[-1]))(operands)
    return on_their_devices(terms, axes, mesh)
