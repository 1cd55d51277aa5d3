"""The passes that a step calls.

A step constrains each micro-batch, and the stages of a pipeline, in a trace of their own. Only
there are the layouts known, and only outside is the loop seen. So :func:`with_terms_shown` runs on
the inner traces, and :func:`call_summing_once` on the outer one. :func:`summed_after_loops` does
both for one trace.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.partial_gradients.arrays import (
    is_sum_of_partials,
    make_equal_partials,
    sum_in_two_stages,
)
from jdml.sharding.partial_gradients.flow import LinearFlow, ReductionPlan
from jdml.sharding.partial_gradients.rewrite import (
    PartialGradient,
    PartialGradientRewriter,
    reduce_if_partial,
)
from jdml.sharding.partial_gradients.sources import (
    PartialSumSource,
    find_batch_reductions,
    find_device_reductions,
    find_transposed_matmuls,
    make_partial_sum_source,
)
from jdml.sharding.xla_workarounds.rewrite import get_sharding_axis_sizes
from jdml.sharding.xla_workarounds.sharding_estimate import Axes, ShardingEstimate
from jdml.tracing.call import trace_call
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphNode
from jdml.tracing.trace import build_graph_from_call, rebuild_graph


class StepLayout(NamedTuple):
    """Where the arguments of a traced function lie."""

    weight_specs: Sequence[P]
    mesh: Mesh
    batch_axes: Sequence[str]

    def estimate(self, graph: DataflowGraph, jaxpr: ClosedJaxpr) -> ShardingEstimate:
        """The layouts in a jaxpr that was made of the graph's."""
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
        """Those that shard no weight. Terms along them take no more memory than their sum."""
        sharding = {axis for spec in self.weight_specs for x in spec for axis in entry_to_axes(x)}
        return tuple(axis for axis in self.active_batch_axes if axis not in sharding)


def expose_partial_gradients(
    jaxpr: ClosedJaxpr, graph: DataflowGraph, layout: StepLayout, axes: Axes
) -> ClosedJaxpr:
    """The jaxpr in which each gradient is computed as terms along ``axes``, and summed at once."""
    estimate = layout.estimate(graph, jaxpr)
    graph = estimate.graph
    sums = find_batch_reductions(graph, with_counts=True)
    nodes = [x for x in sums if not is_sum_of_partials(x.equations[-1], axes)]
    flow = _make_gradient_flow(graph, axes, [x.results[0] for x in nodes])
    wanted = flow.find_dependencies(graph.results) & flow.sources
    sources = _make_sources(
        [x for x in nodes if x.results[0] in wanted], estimate, axes, layout.mesh
    )
    terms = ReductionPlan({}, dict.fromkeys(sources, axes), {})
    return PartialGradientRewriter(graph, terms, sources, layout.mesh).make_jaxpr()


def defer_gradient_reductions(
    jaxpr: ClosedJaxpr,
    graph: DataflowGraph,
    layout: StepLayout,
    axes: Axes,
    deferred_axes: Axes = (),
) -> ClosedJaxpr:
    """The jaxpr in which a weight that is used several times has its gradient summed once.

    Args:
      jaxpr: A differentiated function.
      graph: Its graph, or that of the same function with fewer constraints.
      layout: Where its arguments lie.
      axes: The axes of the sums. Along one that shards weights, only a loop that has room for
        whole gradients keeps terms.
      last: Some of them, along which a later pass may put off the sums further.
    """
    is_sharded = not set(axes) <= set(layout.replica_axes)
    if not _find_repeated_reductions(graph, axes, is_sharded):  # without the cost of another graph
        return jaxpr
    estimate, mesh = layout.estimate(graph, jaxpr), layout.mesh
    graph = estimate.graph
    sources = _make_sources(
        _find_repeated_reductions(graph, axes, is_sharded), estimate, axes, mesh
    )
    sources |= find_device_reductions(graph, axes)
    flow = _make_gradient_flow(graph, axes, sources, allow_stacking=not is_sharded)
    terms = flow.plan_reductions(
        flow.find_cheaper_reductions(), may_convert=lambda x: is_replicated_along(x, estimate, axes)
    )

    def summation(_: GraphArray, terms: jax.Array, axes: Axes) -> jax.Array:
        return sum_in_two_stages(terms, axes, deferred_axes, mesh)

    return PartialGradientRewriter(graph, terms, sources, mesh, summation).make_jaxpr()


def is_replicated_along(array: GraphArray, estimate: ShardingEstimate, axes: Axes) -> bool:
    """Whether each device along the axes holds all of an array, and so has room for its term."""
    return set(axes).isdisjoint(sum(estimate.get_layout(array), ()))


def call_with_deferred_reductions(
    function: Callable[[PyTree, PyTree], PyTree],
    weights: PyTree,
    batch: PyTree,
    axes: Axes,
    mesh: Mesh,
) -> PyTree:
    """``function(weights, batch)``, whose sums along ``axes`` leave its loops and regions."""
    traced = trace_call(function, weights, batch)
    graph = build_graph_from_call(traced, 0, (), enters_shard_maps=True)
    sources = find_device_reductions(graph, axes)
    flow = LinearFlow(graph, axes, sources)
    rewriter = PartialGradientRewriter(
        graph, flow.plan_reductions(flow.find_cheaper_reductions()), sources, mesh
    )
    return traced.rebuild(rewriter(*traced.inputs))


class PartialGradientResult(NamedTuple):
    """The result of :func:`call_for_terms`.

    Attributes:
      terms: Each gradient with a leading dim, which the axes split, and over which it is the sum.
      others: The function's other results.
      is_exact: For each gradient, whether all or some of it has been summed over the devices.
      of_others: The terms of those selected results that are sums.
    """

    partials: PyTree
    others: Sequence[PyTree]
    is_exact: PyTree
    other_partials: dict[str, jax.Array]


def call_for_partial_gradients(
    function: Callable[[PyTree, PyTree], Sequence[PyTree]],
    weights: PyTree,
    batch: PyTree,
    axes: Axes,
    mesh: Mesh,
    select: Callable[[Sequence[PyTree]], dict[str, PyTree]] = lambda _: {},
) -> PartialGradientResult:
    """Like :func:`call_summing_once`; the first result has the gradients, which are not summed.

    ``select`` names those of the other results whose terms are wanted too. If the caller uses only
    these terms, the compiler removes their sums.
    """
    traced = trace_call(function, weights, batch)
    of_batch = [0] * len(jax.tree.leaves(batch))
    graph = build_graph_from_call(
        traced, len(jax.tree.leaves(weights)), of_batch, enters_shard_maps=True
    )
    gradients, *others = traced.rebuild(graph.results)
    selected = select(others)
    wanted = (_collect_arrays(gradients) - _collect_arrays(others)) | _collect_arrays(selected)
    sources = find_device_reductions(graph, axes)
    flow = LinearFlow(graph, axes, sources)
    terms = flow.plan_reductions(flow.find_cheaper_reductions(), wanted)
    partly_exact = flow.find_partly_reduced(terms)

    def is_exact(x: Any) -> bool:
        if not isinstance(x, GraphArray):  # a constant
            return False
        return x in partly_exact if x in terms.unreduced else graph.depends_on_batch(x)

    def as_terms(x: Any) -> jax.Array:
        return x.partials if isinstance(x, PartialGradient) else make_equal_partials(x, axes, mesh)

    results = PartialGradientRewriter(graph, terms, sources, mesh)(*traced.inputs)
    values = dict(zip(graph.results, results, strict=True))
    found, *others = traced.rebuild(results)
    return PartialGradientResult(
        jax.tree.map(as_terms, found),
        jax.tree.map(reduce_if_partial, others),
        jax.tree.map(is_exact, gradients),
        {
            name: values[x].terms
            for name, x in selected.items()
            if isinstance(values[x], PartialGradient)
        },
    )


def _collect_arrays(tree: PyTree) -> set[GraphArray]:
    return {x for x in jax.tree.leaves(tree) if isinstance(x, GraphArray)}


def _make_gradient_flow(
    graph: DataflowGraph, axes: Axes, sources: Collection[GraphArray], allow_stacking: bool = True
) -> LinearFlow:
    """The flow through arrays without samples; ``stacks`` lets a scan stack its terms."""
    has_batch = graph.get_dim_groups().has_batch_dim

    def passes(node: GraphNode) -> bool:
        return not any(map(has_batch, node.results)) and (allow_stacking or node.name != "rows")

    return LinearFlow(graph, axes, sources, passes)


def _find_repeated_reductions(
    graph: DataflowGraph, axes: Axes, only_in_loops: bool
) -> list[GraphNode]:
    """The sums over samples that a loop adds up, or that are added to each other."""
    nodes = find_batch_reductions(graph)
    flow = _make_gradient_flow(
        graph, axes, [x.results[0] for x in nodes], allow_stacking=not only_in_loops
    )
    in_loops = flow.find_dependencies(flow.carries)
    joined = set() if only_in_loops else flow.find_dependencies(flow.merged_sums)
    # Small sums, such as those of BatchNorm, share one all-reduce anyway.
    return [
        x
        for x in nodes
        if x.results[0] in in_loops or (x.results[0] in joined and x.name != "reduce_sum")
    ]


def _make_sources(
    nodes: Sequence[GraphNode], estimate: ShardingEstimate, axes: Axes, mesh: Mesh
) -> dict[GraphArray, PartialSumSource]:
    found, transposed = {}, find_transposed_matmuls(estimate.graph)
    for node in nodes:
        source = make_partial_sum_source(node, estimate, mesh, node.results[0] in transposed)
        if source is not None and (along := source.restrict_to(axes, mesh)) is not None:
            found[node.results[0]] = along
    return found
