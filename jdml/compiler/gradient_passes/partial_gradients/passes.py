"""Compiler passes that postpone the all-reduce of gradients until after loops.

A training step traces each micro-batch or pipeline stage separately. Shardings are known only in
that inner trace, and the loop is visible only in the outer trace, so there are two steps::

    # Original: XLA all-reduces in every iteration.
    for x in micro_batches: dw += gradient(x)
    # After expose_partial_gradients on the inner trace:
    for x in micro_batches: dw += partial_gradients(x).sum(0)
    # After call_with_deferred_reductions on the outer trace:
    for x in micro_batches: partials += partial_gradients(x)
    dw = partials.sum(0)

:func:`defer_gradient_reductions` does both steps within one trace.
:func:`call_for_partial_gradients` omits the final sum, so that the caller can communicate the
partials itself. Values are preserved up to rounding, and a reduction that cannot move stays where
it is.

Each pass works on the traced function's dataflow graph:

1. It finds the sources.
2. A ``LinearFlow`` follows them through linear operations, which can run on partials.
3. A ``ReductionPlan`` says which arrays stay partials, and where they are summed.
4. ``PartialGradientRewriter`` evaluates the graph according to that plan.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import Jaxpr
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.analysis.trace import build_graph_from_call, rebuild_graph
from jdml.compiler.gradient_passes.partial_gradients.arrays import (
    is_sum_of_partials,
    make_equal_partials,
    sum_in_two_stages,
)
from jdml.compiler.gradient_passes.partial_gradients.flow import LinearFlow, ReductionPlan
from jdml.compiler.gradient_passes.partial_gradients.rewrite import (
    PartialGradient,
    PartialGradientRewriter,
    reduce_if_partial,
)
from jdml.compiler.gradient_passes.partial_gradients.sources import (
    PartialSumSource,
    find_batch_reductions,
    find_device_reductions,
    find_transposed_matmuls,
    make_partial_sum_source,
)
from jdml.compiler.gradient_passes.xla_workarounds.rewrite import get_sharding_axis_sizes
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes, ShardingEstimate
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.tracing.call import trace_call
from jdml.tracing.primitives import OpKind
from jdml.tracing.walk import get_name_stack


class InputShardings(NamedTuple):
    """The sharding of a traced function's weights and batch."""

    weight_specs: Sequence[P]
    mesh: Mesh
    batch_axes: Sequence[str]

    def estimate(self, graph: DataflowGraph, jaxpr: Jaxpr) -> ShardingEstimate:
        """Estimates the sharding of every array in ``jaxpr``, a rewrite of ``graph.jaxpr``."""
        sizes = get_sharding_axis_sizes(self.mesh)
        return ShardingEstimate(
            rebuild_graph(graph, jaxpr), self.weight_specs, sizes, self.batch_axes
        )

    @property
    def active_batch_axes(self) -> Axes:
        """The batch axes that have several devices."""
        sizes = get_sharding_axis_sizes(self.mesh)
        return tuple(axis for axis in self.batch_axes if axis in sizes)

    @property
    def replica_axes(self) -> Axes:
        """The active batch axes that shard no weight, so partials cost no extra device memory."""
        weight_axes = {
            axis for spec in self.weight_specs for x in spec for axis in entry_to_axes(x)
        }
        return tuple(axis for axis in self.active_batch_axes if axis not in weight_axes)


def expose_partial_gradients(
    jaxpr: Jaxpr, graph: DataflowGraph, layout: InputShardings, axes: Axes
) -> Jaxpr:
    """Rewrites each gradient as partials over ``axes``, followed immediately by their sum.

    The explicit sum can then be moved by :func:`call_with_deferred_reductions`.
    """
    estimate = layout.estimate(graph, jaxpr)
    graph = estimate.graph
    sums = find_batch_reductions(graph, with_counts=True)
    nodes = [x for x in sums if not is_sum_of_partials(x.equations[-1], axes)]
    flow = _make_gradient_flow(graph, axes, [x.results[0] for x in nodes])
    wanted = flow.find_dependencies(graph.results) & flow.sources
    nodes = [x for x in nodes if x.results[0] in wanted]
    return _sum_partials_at_once(nodes, estimate, axes, layout.mesh)


def expose_layer_gradients(
    jaxpr: Jaxpr, graph: DataflowGraph, layout: InputShardings, axes: Axes
) -> Jaxpr:
    """Does the same for only the gradients that a scan stacks, so that their sums can run later."""
    # Check the existing graph first, because building a new one is expensive.
    if not _find_stacked_reductions(graph, axes):
        return jaxpr
    estimate = layout.estimate(graph, jaxpr)
    nodes = _find_stacked_reductions(estimate.graph, axes)
    return _sum_partials_at_once(nodes, estimate, axes, layout.mesh)


def _sum_partials_at_once(
    nodes: Sequence[GraphNode], estimate: ShardingEstimate, axes: Axes, mesh: Mesh
) -> Jaxpr:
    sources = _make_sources(nodes, estimate, axes, mesh)
    plan = ReductionPlan({}, dict.fromkeys(sources, axes), {})
    return PartialGradientRewriter(estimate.graph, plan, sources, mesh).make_jaxpr()


def defer_gradient_reductions(
    jaxpr: Jaxpr,
    graph: DataflowGraph,
    layout: InputShardings,
    axes: Axes,
    deferred_axes: Axes = (),
) -> Jaxpr:
    """Rewrites a jaxpr so that the gradient of a weight with several uses is reduced only once.

    Args:
      jaxpr: A function that includes its backward pass.
      graph: The graph of ``jaxpr``, or of the same function with fewer sharding constraints.
      layout: The sharding of the arguments.
      axes: The mesh axes of the reductions. If one of them shards weights, only loops that already
        hold unsharded gradients accumulate partials.
      deferred_axes: A subset of ``axes`` whose reduction a later pass may postpone further.
    """
    shards_weights = not set(axes) <= set(layout.replica_axes)
    # Check the existing graph first, because building a new one is expensive.
    if not _find_repeated_reductions(graph, axes, shards_weights):
        return jaxpr
    estimate, mesh = layout.estimate(graph, jaxpr), layout.mesh
    graph = estimate.graph
    sources = _make_sources(
        _find_repeated_reductions(graph, axes, shards_weights), estimate, axes, mesh
    )
    sources |= find_device_reductions(graph, axes)
    flow = _make_gradient_flow(graph, axes, sources, allow_stacking=not shards_weights)
    plan = flow.plan_reductions(
        flow.find_cheaper_reductions(), may_convert=lambda x: is_replicated_along(x, estimate, axes)
    )

    def reduce_fn(_: GraphArray, partials: jax.Array, axes: Axes) -> jax.Array:
        return sum_in_two_stages(partials, axes, deferred_axes, mesh)

    return PartialGradientRewriter(graph, plan, sources, mesh, reduce_fn).make_jaxpr()


def is_replicated_along(array: GraphArray, estimate: ShardingEstimate, axes: Axes) -> bool:
    """Checks whether no dim is sharded over ``axes``, so that partials need no extra memory."""
    return set(axes).isdisjoint(sum(estimate.get_layout(array), ()))


def call_with_deferred_reductions(
    function: Callable[[PyTree, PyTree], PyTree],
    weights: PyTree,
    batch: PyTree,
    axes: Axes,
    mesh: Mesh,
) -> PyTree:
    """Calls ``function(weights, batch)``, postponing its reductions over ``axes``.

    Explicit sums of partials and ``psum`` calls move out of loops and ``shard_map`` calls wherever
    that sends fewer bytes.
    """
    traced = trace_call(function, weights, batch)
    graph = build_graph_from_call(traced, 0, (), enters_shard_maps=True)
    sources = find_device_reductions(graph, axes)
    flow = LinearFlow(graph, axes, sources)
    plan = flow.plan_reductions(flow.find_cheaper_reductions())
    rewriter = PartialGradientRewriter(graph, plan, sources, mesh)
    return traced.rebuild(rewriter(*traced.inputs))


class PartialGradientResult(NamedTuple):
    """The result of :func:`call_for_partial_gradients`.

    Attributes:
      partials: The gradients, each with an extra leading dim that is sharded over the axes. Summing
        over that dim gives the gradient.
      others: The function's other results, fully reduced.
      is_exact: For each gradient, whether all or part of it had to be all-reduced already. That
        part is spread equally over the partials.
      other_partials: The partials of each selected result that could be left unreduced.
      scans: For each gradient, a number for the scan over layers that stacks it, or None.
    """

    partials: PyTree
    others: Sequence[PyTree]
    is_exact: PyTree
    other_partials: dict[str, jax.Array]
    scans: PyTree = None


def call_for_partial_gradients(
    function: Callable[[PyTree, PyTree], Sequence[PyTree]],
    weights: PyTree,
    batch: PyTree,
    axes: Axes,
    mesh: Mesh,
    select: Callable[[Sequence[PyTree]], dict[str, PyTree]] = lambda _: {},
) -> PartialGradientResult:
    """Calls ``function(weights, batch)``, and returns its gradients unreduced.

    Other reductions are postponed as in :func:`call_with_deferred_reductions`.

    Args:
      function: Returns ``(gradients, *others)``.
      weights: The first argument of ``function``.
      batch: The second argument of ``function``.
      axes: The mesh axes over which the gradients stay unreduced.
      mesh: The device mesh.
      select: Maps ``others`` to a dict of further results whose partials are wanted. If the caller
        uses only the partials, the compiler removes their reductions.
    """
    traced = trace_call(function, weights, batch)
    sample_dims = [0] * len(jax.tree.leaves(batch))
    graph = build_graph_from_call(
        traced, len(jax.tree.leaves(weights)), sample_dims, enters_shard_maps=True
    )
    gradients, *others = traced.rebuild(graph.results)
    selected = select(others)
    # Leave the gradients unreduced, except for those that are also among the other results.
    wanted = (_collect_arrays(gradients) - _collect_arrays(others)) | _collect_arrays(selected)
    sources = find_device_reductions(graph, axes)
    flow = LinearFlow(graph, axes, sources)
    plan = flow.plan_reductions(flow.find_cheaper_reductions(), wanted)
    partly_reduced = flow.find_partly_reduced(plan)

    def is_exact(x: Any) -> bool:
        if not isinstance(x, GraphArray):  # a constant
            return False
        return x in partly_reduced if x in plan.unreduced else graph.depends_on_batch(x)

    def to_partials(x: Any) -> jax.Array:
        return x.partials if isinstance(x, PartialGradient) else make_equal_partials(x, axes, mesh)

    results = PartialGradientRewriter(graph, plan, sources, mesh)(*traced.inputs)
    values = dict(zip(graph.results, results, strict=True))
    gradient_values, *others = traced.rebuild(results)
    return PartialGradientResult(
        jax.tree.map(to_partials, gradient_values),
        jax.tree.map(reduce_if_partial, others),
        jax.tree.map(is_exact, gradients),
        {
            name: values[x].partials
            for name, x in selected.items()
            if isinstance(values[x], PartialGradient)
        },
        _find_stacking_scans(graph, gradients),
    )


def _collect_arrays(tree: PyTree) -> set[GraphArray]:
    return {x for x in jax.tree.leaves(tree) if isinstance(x, GraphArray)}


def _make_gradient_flow(
    graph: DataflowGraph, axes: Axes, sources: Collection[GraphArray], allow_stacking: bool = True
) -> LinearFlow:
    """Follows the sources through linear operations whose results have no batch dim.

    ``allow_stacking`` lets partials become stacked outputs of a scan (``"rows"`` nodes).
    """
    has_batch = graph.get_dim_groups().has_batch_dim

    def is_allowed(node: GraphNode) -> bool:
        return not any(map(has_batch, node.results)) and (allow_stacking or node.name != "rows")

    return LinearFlow(graph, axes, sources, is_allowed)


def _find_repeated_reductions(
    graph: DataflowGraph, axes: Axes, only_in_loops: bool
) -> list[GraphNode]:
    """Returns the sums over the batch that are accumulated in a loop or added to each other."""
    nodes = find_batch_reductions(graph)
    if not nodes:
        return []
    flow = _make_gradient_flow(
        graph, axes, [x.results[0] for x in nodes], allow_stacking=not only_in_loops
    )
    in_loops = flow.find_dependencies(flow.carries)
    merged = set() if only_in_loops else flow.find_dependencies(flow.merged_sums)
    # Small sums, such as those of BatchNorm, share one all-reduce anyway.
    return [
        x
        for x in nodes
        if x.results[0] in in_loops or (x.results[0] in merged and x.name != "reduce_sum")
    ]


def _find_stacked_reductions(graph: DataflowGraph, axes: Axes) -> list[GraphNode]:
    """Returns the sums over the batch that become stacked results of a backward scan."""
    stacks = [x.results[0] for x in graph.nodes if _stacks_gradients(x)]
    if not stacks:
        return []
    sums = find_batch_reductions(graph)
    nodes = [x for x in sums if not is_sum_of_partials(x.equations[-1], axes)]
    flow = _make_gradient_flow(graph, axes, [x.results[0] for x in nodes])
    stacked = flow.find_dependencies(stacks)
    return [x for x in nodes if x.results[0] in stacked]


def _stacks_gradients(node: GraphNode) -> bool:
    return node.name == "rows" and "transpose(" in "".join(map(get_name_stack, node.equations))


def _find_stacking_scans(graph: DataflowGraph, gradients: PyTree) -> PyTree:
    """Returns for each gradient a number for the scan that stacks it, or None."""
    producers = {result: node for node in graph.nodes for result in node.results}
    numbers: dict[int, int] = {}

    def find_scan(array: Any) -> int | None:
        node = producers.get(array) if isinstance(array, GraphArray) else None
        if node is None or node.name == "carry":  # A carry can be its own operand.
            return None
        if _stacks_gradients(node):
            return numbers.setdefault(id(node.equations[-1]), len(numbers))
        is_unary = len(node.operands) == 1 and node.operands[0].shape == array.shape
        is_elementwise = node.kind in (OpKind.ELEMENTWISE, OpKind.ANNOTATION)
        return find_scan(node.operands[0]) if is_unary and is_elementwise else None

    return jax.tree.map(find_scan, gradients)


def _make_sources(
    nodes: Sequence[GraphNode], estimate: ShardingEstimate, axes: Axes, mesh: Mesh
) -> dict[GraphArray, PartialSumSource]:
    """Returns a way to compute partials for each node whose sum is sharded over all of ``axes``."""
    sources, transposed = {}, find_transposed_matmuls(estimate.graph)
    for node in nodes:
        source = make_partial_sum_source(node, estimate, mesh, node.results[0] in transposed)
        if source is not None and (restricted := source.restrict_to(axes, mesh)) is not None:
            sources[node.results[0]] = restricted
    return sources
