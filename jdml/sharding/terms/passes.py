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
from jdml.sharding.fit import axes_of
from jdml.sharding.guard.estimate import Axes, Estimate
from jdml.sharding.guard.rewrite import splitting_sizes
from jdml.sharding.terms.arrays import equal_terms, is_total, total_in_turn
from jdml.sharding.terms.flow import LinearFlow, Terms
from jdml.sharding.terms.rewrite import Kept, TermsRewriter, whole
from jdml.sharding.terms.sources import (
    Source,
    source_of_samples,
    sums_over_devices,
    sums_over_samples,
    transposed_products,
)
from jdml.tracing.call import trace_call
from jdml.tracing.graph import Array, Graph, Node
from jdml.tracing.trace import graph_like, graph_of_call


class StepLayout(NamedTuple):
    """Where the arguments of a traced function lie."""

    weight_specs: Sequence[P]
    mesh: Mesh
    batch_axes: Sequence[str]

    def estimate(self, graph: Graph, jaxpr: ClosedJaxpr) -> Estimate:
        """The layouts in a jaxpr that was made of the graph's."""
        sizes = splitting_sizes(self.mesh)
        return Estimate(graph_like(graph, jaxpr), self.weight_specs, sizes, self.batch_axes)

    @property
    def splitting_axes(self) -> Axes:
        """The batch axes that have several devices."""
        sizes = splitting_sizes(self.mesh)
        return tuple(axis for axis in self.batch_axes if axis in sizes)

    @property
    def replica_axes(self) -> Axes:
        """Those that shard no weight. Terms along them take no more memory than their sum."""
        sharding = {axis for spec in self.weight_specs for x in spec for axis in axes_of(x)}
        return tuple(axis for axis in self.splitting_axes if axis not in sharding)


def with_terms_shown(
    jaxpr: ClosedJaxpr, graph: Graph, layout: StepLayout, axes: Axes
) -> ClosedJaxpr:
    """The jaxpr in which each gradient is computed as terms along ``axes``, and summed at once."""
    estimate = layout.estimate(graph, jaxpr)
    graph = estimate.graph
    sums = sums_over_samples(graph, with_counts=True)
    nodes = [x for x in sums if not is_total(x.equations[-1], axes)]
    flow = _without_samples(graph, axes, [x.results[0] for x in nodes])
    wanted = flow.leading_to(graph.results) & flow.sources
    sources = _sources([x for x in nodes if x.results[0] in wanted], estimate, axes, layout.mesh)
    terms = Terms({}, dict.fromkeys(sources, axes), {})
    return TermsRewriter(graph, terms, sources, layout.mesh).jaxpr()


def summed_after_loops(
    jaxpr: ClosedJaxpr, graph: Graph, layout: StepLayout, axes: Axes, last: Axes = ()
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
    if not _repeated_sums(graph, axes, is_sharded):  # without the cost of another graph
        return jaxpr
    estimate, mesh = layout.estimate(graph, jaxpr), layout.mesh
    graph = estimate.graph
    sources = _sources(_repeated_sums(graph, axes, is_sharded), estimate, axes, mesh)
    sources |= sums_over_devices(graph, axes)
    flow = _without_samples(graph, axes, sources, stacks=not is_sharded)
    terms = flow.terms(flow.cheaper_to_sum(), may_divide=lambda x: is_whole(x, estimate, axes))

    def summation(_: Array, terms: jax.Array, axes: Axes) -> jax.Array:
        return total_in_turn(terms, axes, last, mesh)

    return TermsRewriter(graph, terms, sources, mesh, summation).jaxpr()


def is_whole(array: Array, estimate: Estimate, axes: Axes) -> bool:
    """Whether each device along the axes holds all of an array, and so has room for its term."""
    return set(axes).isdisjoint(sum(estimate.of(array), ()))


def call_summing_once(
    function: Callable[[PyTree, PyTree], PyTree],
    weights: PyTree,
    batch: PyTree,
    axes: Axes,
    mesh: Mesh,
) -> PyTree:
    """``function(weights, batch)``, whose sums along ``axes`` leave its loops and regions."""
    traced = trace_call(function, weights, batch)
    graph = graph_of_call(traced, 0, (), enters_regions=True)
    sources = sums_over_devices(graph, axes)
    flow = LinearFlow(graph, axes, sources)
    rewriter = TermsRewriter(graph, flow.terms(flow.cheaper_to_sum()), sources, mesh)
    return traced.rebuild(rewriter(*traced.inputs))


class GradientTerms(NamedTuple):
    """The result of :func:`call_for_terms`.

    Attributes:
      terms: Each gradient with a leading dim, which the axes split, and over which it is the sum.
      others: The function's other results.
      is_exact: For each gradient, whether all or some of it has been summed over the devices.
      of_others: The terms of those selected results that are sums.
    """

    terms: PyTree
    others: Sequence[PyTree]
    is_exact: PyTree
    of_others: dict[str, jax.Array]


def call_for_terms(
    function: Callable[[PyTree, PyTree], Sequence[PyTree]],
    weights: PyTree,
    batch: PyTree,
    axes: Axes,
    mesh: Mesh,
    select: Callable[[Sequence[PyTree]], dict[str, PyTree]] = lambda _: {},
) -> GradientTerms:
    """Like :func:`call_summing_once`; the first result has the gradients, which are not summed.

    ``select`` names those of the other results whose terms are wanted too. If the caller uses only
    these terms, the compiler removes their sums.
    """
    traced = trace_call(function, weights, batch)
    of_batch = [0] * len(jax.tree.leaves(batch))
    graph = graph_of_call(traced, len(jax.tree.leaves(weights)), of_batch, enters_regions=True)
    gradients, *others = traced.rebuild(graph.results)
    selected = select(others)
    wanted = (_arrays_in(gradients) - _arrays_in(others)) | _arrays_in(selected)
    sources = sums_over_devices(graph, axes)
    flow = LinearFlow(graph, axes, sources)
    terms = flow.terms(flow.cheaper_to_sum(), wanted)
    partly_exact = flow.with_exact_parts(terms)

    def is_exact(x: Any) -> bool:
        if not isinstance(x, Array):  # a constant
            return False
        return x in partly_exact if x in terms.kept else graph.has_samples(x)

    def as_terms(x: Any) -> jax.Array:
        return x.terms if isinstance(x, Kept) else equal_terms(x, axes, mesh)

    results = TermsRewriter(graph, terms, sources, mesh)(*traced.inputs)
    values = dict(zip(graph.results, results, strict=True))
    found, *others = traced.rebuild(results)
    return GradientTerms(
        jax.tree.map(as_terms, found),
        jax.tree.map(whole, others),
        jax.tree.map(is_exact, gradients),
        {name: values[x].terms for name, x in selected.items() if isinstance(values[x], Kept)},
    )


def _arrays_in(tree: PyTree) -> set[Array]:
    return {x for x in jax.tree.leaves(tree) if isinstance(x, Array)}


def _without_samples(
    graph: Graph, axes: Axes, sources: Collection[Array], stacks: bool = True
) -> LinearFlow:
    """The flow through arrays without samples; ``stacks`` lets a scan stack its terms."""
    has_batch = graph.classes().has_batch

    def passes(node: Node) -> bool:
        return not any(map(has_batch, node.results)) and (stacks or node.name != "rows")

    return LinearFlow(graph, axes, sources, passes)


def _repeated_sums(graph: Graph, axes: Axes, only_in_loops: bool) -> list[Node]:
    """The sums over samples that a loop adds up, or that are added to each other."""
    nodes = sums_over_samples(graph)
    flow = _without_samples(graph, axes, [x.results[0] for x in nodes], stacks=not only_in_loops)
    in_loops = flow.leading_to(flow.carries)
    joined = set() if only_in_loops else flow.leading_to(flow.joins)
    # Small sums, such as those of BatchNorm, share one all-reduce anyway.
    return [
        x
        for x in nodes
        if x.results[0] in in_loops or (x.results[0] in joined and x.name != "reduce_sum")
    ]


def _sources(
    nodes: Sequence[Node], estimate: Estimate, axes: Axes, mesh: Mesh
) -> dict[Array, Source]:
    found, transposed = {}, transposed_products(estimate.graph)
    for node in nodes:
        source = source_of_samples(node, estimate, mesh, node.results[0] in transposed)
        if source is not None and (along := source.along(axes, mesh)) is not None:
            found[node.results[0]] = along
    return found
