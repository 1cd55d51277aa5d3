"""Follows terms from their sources through linear operations, and decides where they are summed."""

import collections
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from jdml.sharding.partial_gradients.linear import (
    find_device_varying_arrays,
    find_partial_operands,
    is_rewritable,
)
from jdml.sharding.xla_workarounds.sharding_estimate import Axes
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphNode
from jdml.tracing.primitives import OpKind, get_op_kind

_ASSUMED_WHILE_ITERATIONS = 1000
"""What a loop of unknown length counts, when the bytes of sums inside and after it are compared."""


class ReductionPlan(NamedTuple):
    """The arrays that are computed as terms, each with the axes along which its terms lie.

    Attributes:
      kept: Those that are passed on as terms.
      summed: Those that are summed at once.
      linear: For each of both that is no source, the operands that are taken as terms.
    """

    unreduced: dict[GraphArray, Axes]
    reduced: dict[GraphArray, Axes]
    linear_operands: dict[GraphArray, Sequence[int]]


class _LinearStep(NamedTuple):
    """A node, and the positions of the operands in which, taken together, it is linear."""

    node: GraphNode
    positions: Sequence[int]

    @property
    def operands(self) -> list[GraphArray]:
        return [self.node.operands[i] for i in self.positions]


class LinearFlow:
    """All that a graph computes from some sums by linear operations.

    Args:
      graph: The graph of a function that is not differentiated any further.
      axes: The axes along which the terms lie.
      sources: The sums.
      passes: Rules out further nodes.

    Attributes:
      sources: Those of the sums that a rewrite can reach.
      reached: They, and the results of the linear operations.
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
        # What differs between the devices of a shard_map is no function of the sum alone.
        own = find_device_varying_arrays(graph, axes)
        nodes = [x for x in self._nodes if own.isdisjoint(x.results) and is_rewritable(x, axes)]
        self.sources = {array for x in nodes for array in x.results}.intersection(sources)
        self.reached = set(self.sources)
        nodes = [x for x in nodes if x.results[0] not in self.sources and is_allowed(x)]
        self._steps = self._find_steps(nodes)

    def _find_steps(self, nodes: Sequence[GraphNode]) -> list[_LinearStep]:
        """Fills ``reached``. A loop's carries need one more sweep for each level of nesting."""
        while True:
            steps, size = [], len(self.reached)
            for node in nodes:
                sums = [i for i, x in enumerate(node.operands) if x in self.reached]
                # A carry, or the result of a cond, has several sources, of which some may be whole.
                is_joined = node.kind is OpKind.ANNOTATION and node.results[0] in self.reached
                if (sums or is_joined) and (
                    positions := find_partial_operands(node, sums, self._axes)
                ):
                    steps.append(_LinearStep(node, positions))
                    self.reached.update(node.results)
            if len(self.reached) == size:
                return steps

    @property
    def carries(self) -> set[GraphArray]:
        """The arrays in which a loop adds up terms."""
        return {x.node.results[0] for x in self._steps if x.node.name == "carry"}

    @property
    def merged_sums(self) -> set[GraphArray]:
        """The sums of several reached arrays, such as the gradient of a tied weight."""
        sums = (x for x in self._steps if x.node.name == "add_any")
        return {x.node.results[0] for x in sums if self.reached.issuperset(x.operands)}

    def find_dependencies(self, arrays: Iterable[GraphArray]) -> set[GraphArray]:
        """These arrays, and the linear operands from which they are computed."""
        found = self.reached.intersection(arrays)
        while True:
            size = len(found)
            for step in reversed(self._steps):
                if not found.isdisjoint(step.node.results):
                    found.update(step.operands)
            if len(found) == size:
                return found

    def find_cheaper_reductions(self) -> set[GraphArray]:
        """The arrays whose sum sends fewer bytes than any sums on the way to them."""
        least = collections.defaultdict[GraphArray, float](float)
        for node in (x for x in self._nodes if x.results[0] in self.sources):
            least[node.results[0]] = node.results[0].num_bytes * _count_runs(node)
        before = collections.defaultdict[GraphArray, float](float)
        cheaper = set()
        for step in self._steps:
            node, earlier = step.node, sum(least[x] for x in step.operands)
            if (
                get_op_kind(node.equations[-1]) is OpKind.SHARD_MAP
            ):  # inside it, the arrays are shards
                earlier *= node.results[0].size / max(node.operands[0].size, 1)
            for result in node.results:
                before[result] += earlier  # each branch of a cond adds its own
                here = result.num_bytes * _count_runs(node)
                if is_passed_in := _is_body_argument(node):
                    least[result] = before[result]
                else:
                    least[result] = min(here, before[result])
                if here < before[result] and not is_passed_in:
                    cheaper.add(result)
        return cheaper

    def plan_reductions(
        self,
        may_reduce: Collection[GraphArray],
        results: Collection[GraphArray] = (),
        may_convert: Callable[[GraphArray], bool] = lambda _: True,
    ) -> ReductionPlan:
        """Starts with all that is reached, and removes what cannot be terms.

        Args:
          may_sum: The arrays at which terms may end.
          results: The graph's results that are wanted as terms.
          may_divide: Whether a whole array may be made into terms, to be added to others.
        """
        steps = {id(x.node): x for x in self._steps}
        readers: dict[GraphArray, list[tuple[GraphNode, int]]] = collections.defaultdict(list)
        for node in self._nodes:
            for position, operand in enumerate(node.operands):
                if operand in self.reached:
                    readers[operand].append((node, position))
        # A body's argument can only be passed on; there is no place at which to sum it.
        arguments = {x.node.results[0] for x in self._steps if _is_body_argument(x.node)}
        ends = set(may_reduce) - arguments
        whole = set(self._graph.results).difference(results)
        terms = self.reached & self._live

        def is_kept(array: GraphArray) -> bool:
            return array not in whole and all(
                id(node) in steps
                and position in steps[id(node)].positions
                and terms.issuperset(self._live.intersection(node.results))
                for node, position in readers[array]
            )

        def is_possible(operand: GraphArray) -> bool:
            return (operand in terms and is_kept(operand)) or may_convert(operand)

        while True:
            size = len(terms)
            for node in reversed(self._nodes):
                for array in terms.intersection(node.results):
                    step = steps.get(id(node))
                    has_operands = step is None or all(map(is_possible, step.operands))
                    if not (has_operands and (array in ends or is_kept(array))):
                        terms.remove(array)
            kept = set(filter(is_kept, terms))
            terms = self._filter_fed_by_sources(terms, kept)
            if len(terms) == size:
                break
        linear = {x: step.positions for step in self._steps for x in step.node.results}
        return ReductionPlan(
            dict.fromkeys(kept, self._axes),
            dict.fromkeys(terms - kept, self._axes),
            {x: linear[x] for x in terms - self.sources},
        )

    def _filter_fed_by_sources(
        self, candidates: set[GraphArray], unreduced: set[GraphArray]
    ) -> set[GraphArray]:
        """Without the arrays that would consist of whole arrays alone."""
        found = candidates & self.sources
        while True:
            size = len(found)
            for step in self._steps:
                if any(x in found and x in unreduced for x in step.operands):
                    found.update(candidates.intersection(step.node.results))
            if len(found) == size:
                return found

    def find_partly_reduced(self, plan: ReductionPlan) -> set[GraphArray]:
        """The terms to which a whole array is added that depends on the samples."""
        found: set[GraphArray] = set()

        def is_exact(array: GraphArray) -> bool:
            return (
                array in found if array in plan.unreduced else self._graph.depends_on_batch(array)
            )

        while True:
            size = len(found)
            for step in self._steps:
                if any(map(is_exact, step.operands)):
                    found.update(step.node.results)
            if len(found) == size:
                return found


def _is_body_argument(node: GraphNode) -> bool:
    """Whether the node passes an array into a body: a carry, a row, or a shard."""
    return node.name in ("carry", "row") or bool(node.params.get("is_argument"))


def _count_runs(node: GraphNode) -> float:
    """How often the loops around a node run it."""
    return math.prod(
        x.params["length"] if get_op_kind(x) is OpKind.SCAN else _ASSUMED_WHILE_ITERATIONS
        for x in node.equations[:-1]
        if get_op_kind(x) in (OpKind.SCAN, OpKind.WHILE)
    )
