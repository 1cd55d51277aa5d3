"""Decides where per-device partial sums are reduced, so as to minimize communication.

This analysis follows the sources through linear operations, and moves the reduction to a later
array if that sends fewer bytes::

    a = x1.T @ dy1   # source: stays unreduced
    b = x2.T @ dy2   # source: stays unreduced
    g = a + b        # reduced here, with one all-reduce instead of two
    u = g ** 2       # nonlinear, so it needs the reduced value

An unknown primitive counts as nonlinear. The result is a :class:`ReductionPlan`, which
``rewrite.PartialGradientRewriter`` applies.
"""

import collections
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.gradient_passes.partial_gradients.linear import (
    filter_rewritable,
    find_device_varying_arrays,
    find_partial_operands,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes
from jdml.tracing.components import find_reachable
from jdml.tracing.primitives import OpKind, get_op_kind

_ASSUMED_WHILE_ITERATIONS = 1000
"""The trip count assumed for a while loop when comparing reductions inside and after it."""


class ReductionPlan(NamedTuple):
    """The arrays to compute as partials, each with the mesh axes of its pending reduction.

    Attributes:
      unreduced: The arrays that are passed to their consumers as partials.
      reduced: The arrays that are computed as partials and then reduced immediately.
      linear_operands: For each of these arrays except the sources, the positions of the operands
        that its operation takes as partials.
    """

    unreduced: dict[GraphArray, Axes]
    reduced: dict[GraphArray, Axes]
    linear_operands: dict[GraphArray, Sequence[int]]


class _LinearStep(NamedTuple):
    """A node, and the positions of the operands in which it is jointly linear."""

    node: GraphNode
    positions: Sequence[int]

    @property
    def operands(self) -> list[GraphArray]:
        return [self.node.operands[i] for i in self.positions]


class LinearFlow:
    """The part of a graph that is reachable from the sources through linear operations.

    Args:
      graph: The graph of a function that will not be differentiated again.
      axes: The mesh axes over which the sources are summed.
      sources: The arrays that can be computed as partials directly.
      is_allowed: An additional filter on the nodes that partials may pass through.

    Attributes:
      sources: The given sources that are used and can be rewritten.
      reached: These sources, and all arrays computed from them by linear operations.
    """

    def __init__(
        self,
        graph: DataflowGraph,
        axes: Axes,
        sources: Iterable[GraphArray],
        is_allowed: Callable[[GraphNode], bool] = lambda _: True,
    ) -> None:
        self._graph, self._axes = graph, axes
        self._live = live = graph.find_dependencies(graph.results)
        self._nodes = [x for x in graph.nodes if not live.isdisjoint(x.results)]
        # An array that differs between the devices of a shard_map is not a function of the sum
        # alone, so the reduction cannot move past it.
        varying = find_device_varying_arrays(graph, axes)
        nodes = filter_rewritable((x for x in self._nodes if varying.isdisjoint(x.results)), axes)
        self.sources = {array for x in nodes for array in x.results}.intersection(sources)
        self.reached = set(self.sources)
        nodes = [x for x in nodes if x.results[0] not in self.sources and is_allowed(x)]
        self._steps = self._find_steps(nodes)

    def _find_steps(self, nodes: Sequence[GraphNode]) -> list[_LinearStep]:
        """Returns the linear steps that follow the sources, and adds their results to ``reached``.

        Loop carries need one more sweep for each level of nesting.
        """
        while True:
            steps, size = [], len(self.reached)
            for node in nodes:
                sums = [i for i, x in enumerate(node.operands) if x in self.reached]
                # A loop carry or a cond result has several producers. If one yields partials, the
                # others must be converted to partials too.
                feeds_reached = node.kind is OpKind.ANNOTATION and node.results[0] in self.reached
                if (sums or feeds_reached) and (
                    positions := find_partial_operands(node, sums, self._axes)
                ):
                    steps.append(_LinearStep(node, positions))
                    self.reached.update(node.results)
            if len(self.reached) == size:
                return steps

    @property
    def carries(self) -> set[GraphArray]:
        """The loop carries that can accumulate partials."""
        return {x.node.results[0] for x in self._steps if x.node.name == "carry"}

    @property
    def merged_sums(self) -> set[GraphArray]:
        """The sums of several reached arrays, such as the gradient of a tied weight."""
        sums = (x for x in self._steps if x.node.name == "add_any")
        return {x.node.results[0] for x in sums if self.reached.issuperset(x.operands)}

    def find_dependencies(self, arrays: Iterable[GraphArray]) -> set[GraphArray]:
        """Returns the reached arrays among ``arrays``, and their transitive linear operands."""
        edges = ((step.node.results, step.operands) for step in self._steps)
        return find_reachable(self.reached.intersection(arrays), edges)

    def find_cheaper_reductions(self) -> set[GraphArray]:
        """Returns the arrays at which reducing sends fewer bytes than reducing anywhere earlier."""
        # best_cost is the fewest bytes with which an array can be obtained in reduced form.
        # upstream_cost is the same, but with all reductions before the array's operation.
        best_cost = collections.defaultdict[GraphArray, float](float)
        for node in (x for x in self._nodes if x.results[0] in self.sources):
            best_cost[node.results[0]] = node.results[0].num_bytes * _count_runs(node)
        upstream_cost = collections.defaultdict[GraphArray, float](float)
        cheaper = set()
        for step in self._steps:
            node, operand_cost = step.node, sum(best_cost[x] for x in step.operands)
            if get_op_kind(node.equations[-1]) is OpKind.SHARD_MAP:
                # Arrays inside a shard_map are shards, so rescale the cost at its boundary.
                operand_cost *= node.results[0].size / max(node.operands[0].size, 1)
            elif node.name == "jdml_unstack":  # One reduction of the stack serves all its layers.
                operand_cost /= len(node.results)
            for result in node.results:
                upstream_cost[result] += operand_cost  # The branches of a cond add up.
                cost_here = result.num_bytes * _count_runs(node)
                if is_argument := _is_body_argument(node):
                    best_cost[result] = upstream_cost[result]
                else:
                    best_cost[result] = min(cost_here, upstream_cost[result])
                if cost_here < upstream_cost[result] and not is_argument:
                    cheaper.add(result)
        return cheaper

    def plan_reductions(
        self,
        may_reduce: Collection[GraphArray],
        results: Collection[GraphArray] = (),
        may_convert: Callable[[GraphArray], bool] = lambda _: True,
    ) -> ReductionPlan:
        """Decides which arrays are computed as partials, and where they are reduced.

        All reached arrays start as candidates. A candidate is removed if its operands are not
        available as partials, or if it can neither be reduced nor be passed to all of its consumers
        as partials. This repeats until nothing changes.

        Args:
          may_reduce: The arrays at which a reduction may be placed.
          results: The results of the graph that should be returned unreduced.
          may_convert: Decides whether an ordinary array may be converted to partials, so that it
            can be added to other partials.
        """
        steps = {id(x.node): x for x in self._steps}
        readers: dict[GraphArray, list[tuple[GraphNode, int]]] = collections.defaultdict(list)
        for node in self._nodes:
            for position, operand in enumerate(node.operands):
                if operand in self.reached:
                    readers[operand].append((node, position))
        # An argument of a nested jaxpr has no equation after which a reduction could be placed.
        arguments = {x.node.results[0] for x in self._steps if _is_body_argument(x.node)}
        reduction_points = set(may_reduce) - arguments
        reduced_results = set(self._graph.results).difference(results)
        candidates = self.reached & self._live

        def can_stay_unreduced(array: GraphArray) -> bool:
            return array not in reduced_results and all(
                id(node) in steps
                and position in steps[id(node)].positions
                and candidates.issuperset(self._live.intersection(node.results))
                for node, position in readers[array]
            )

        def can_supply_partials(operand: GraphArray) -> bool:
            return (operand in candidates and can_stay_unreduced(operand)) or may_convert(operand)

        while True:
            size = len(candidates)
            for node in reversed(self._nodes):
                for array in candidates.intersection(node.results):
                    step = steps.get(id(node))
                    has_operands = step is None or all(map(can_supply_partials, step.operands))
                    if not (
                        has_operands and (array in reduction_points or can_stay_unreduced(array))
                    ):
                        candidates.remove(array)
            unreduced = set(filter(can_stay_unreduced, candidates))
            candidates = self._filter_fed_by_sources(candidates, unreduced)
            if len(candidates) == size:
                break
        linear = {x: step.positions for step in self._steps for x in step.node.results}
        return ReductionPlan(
            dict.fromkeys(unreduced, self._axes),
            dict.fromkeys(candidates - unreduced, self._axes),
            {x: linear[x] for x in candidates - self.sources},
        )

    def _filter_fed_by_sources(
        self, candidates: set[GraphArray], unreduced: set[GraphArray]
    ) -> set[GraphArray]:
        """Returns the candidates that are sources, or receive unreduced partials from a source."""
        edges = (
            (unreduced.intersection(step.operands), candidates.intersection(step.node.results))
            for step in self._steps
        )
        return find_reachable(candidates & self.sources, edges)

    def find_partly_reduced(self, plan: ReductionPlan) -> set[GraphArray]:
        """Returns the arrays whose partials include an already reduced, batch-dependent value."""
        start: list[GraphArray] = []
        edges = []
        for step in self._steps:
            reduced = [x for x in step.operands if x not in plan.unreduced]
            if any(map(self._graph.depends_on_batch, reduced)):
                start += step.node.results
            edges.append(([x for x in step.operands if x in plan.unreduced], step.node.results))
        return find_reachable(start, edges)


def _is_body_argument(node: GraphNode) -> bool:
    """Checks whether the node passes a carry, a scan slice or a shard into a nested jaxpr."""
    return node.name in ("carry", "row") or bool(node.params.get("is_argument"))


def _count_runs(node: GraphNode) -> float:
    """Returns the number of times that the enclosing loops run a node."""
    return math.prod(
        x.params["length"] if get_op_kind(x) is OpKind.SCAN else _ASSUMED_WHILE_ITERATIONS
        for x in node.equations[:-1]
        if get_op_kind(x) in (OpKind.SCAN, OpKind.WHILE)
    )
