"""Finds what depends on the size of the batch or on positions in it, from traces of two sizes.

Each array gets a degree: it grows like this power of the number of samples. A sum over the samples
and ``len(x)`` have the degree 1, so a mean has 0. Like ``mixing``, this only serves warnings.
"""

import enum
import itertools
import math
from typing import NamedTuple

import numpy as np

from jdml.tracing import trace
from jdml.tracing.graph import Array, Graph, Node
from jdml.tracing.mixing import UNCHECKED_SCOPE
from jdml.tracing.operations import mixed_positions
from jdml.tracing.primitives import Kind
from jdml.tracing.ragged import RAGGED_MATMULS
from jdml.tracing.walk import frames_of, is_users_file, scope_of


class Cause(enum.Enum):
    """Why parts of the batch change an array; the values continue the sentence "The loss ..."."""

    ORDER = "depends on the samples' positions in the batch"
    NUMBERS = "numbers the samples"
    SUM = "sums over the samples"
    SIZE = "depends on the number of samples"
    PLAIN_MEAN = "has a mean that is not over its count"


class Growth(NamedTuple):
    """An array's degree (NaN if unknown), where that arose, and what no later factor can undo."""

    degree: float = 0
    origin: tuple[Cause, Node] | None = None
    faults: dict[Cause, Node] = {}  # noqa: RUF012

    @property
    def causes(self) -> dict[Cause, Node]:
        """The faults, and the origin of a degree other than 0."""
        return dict([self.origin] if self.origin and abs(self.degree) > 1e-6 else []) | self.faults


_POWERS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2}
_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge", "is_finite")
_KEEP_DEGREE = (
    "abs", "add", "add_any", "clamp", "convert_element_type", "copy", "max", "min", "neg",
    "reduce_sum", "select_n", "stop_gradient", "sub",
)  # fmt: skip
_MOVING = (Kind.ANNOTATION, Kind.REARRANGE, Kind.GATHER, Kind.SCATTER)
_NOT_SEEN = (Kind.COLLECTIVE, Kind.REGION, Kind.OPAQUE, Kind.UNKNOWN)


def growth_of(graph: Graph, doubled: Graph, num_samples: int) -> dict[Array, Growth]:
    """The growth of the graph's arrays; nothing if twice the samples give another program."""
    forms = [[(x.name, len(x.operands), len(x.results)) for x in g.nodes] for g in (graph, doubled)]
    return _Analysis(graph, doubled, num_samples).run() if forms[0] == forms[1] else {}


def is_users(node: Node) -> bool:
    """Whether the user's part of the traced function made the operation."""
    if any(UNCHECKED_SCOPE in scope_of(x) for x in node.equations):
        return False
    for equation in node.equations:
        files = (frame.file_name for frame in frames_of(equation))
        if any(map(is_users_file, itertools.takewhile(lambda x: x != trace.__file__, files))):
            return True
    return False


class _Analysis:
    def __init__(self, graph: Graph, doubled: Graph, num_samples: int) -> None:
        self.graph, self.doubled, self.num_samples = graph, doubled, num_samples
        self.twins: dict[Array, Array] = {}
        for a, b in zip(graph.nodes, doubled.nodes, strict=True):
            self.twins.update(
                zip((*a.operands, *a.results), (*b.operands, *b.results), strict=True)
            )
        self.varying = graph.reached_from(graph.scope.arguments)
        self.found: dict[Array, Growth] = {}

    def run(self) -> dict[Array, Growth]:
        for node in self.graph.nodes:
            growth = self._after(node)
            for x in node.results:  # a loop's carry and a branch's result are written repeatedly
                faults = growth.faults | self.found.get(x, growth).faults
                self.found[x] = growth._replace(faults=faults)
        return self.found

    def _grown(self, array: Array) -> list[int]:
        """The dims whose sizes depend on the number of samples."""
        sizes = zip(array.shape, self.twins[array].shape, strict=False)
        return [dim for dim, (small, large) in enumerate(sizes) if small != large]

    def _of(self, array: Array, reader: Node) -> Growth:
        pair = self.graph.literals.get(array), self.doubled.literals.get(self.twins[array])
        if pair[0] is not None and pair[1] is not None and array.size == 1:
            small, large = (abs(complex(np.asarray(x).item())) for x in pair)
            if small < large or large < small:
                degree = math.log2(large / small) if small and large else 1
                return Growth(degree, (Cause.SIZE, reader))
        return self.found.get(array, Growth())

    def _after(self, node: Node) -> Growth:
        operands = [self._of(x, node) for x in node.operands]
        faults: dict[Cause, Node] = {}
        for position, operand in enumerate(operands):
            # Row numbers that pick each sample's own row, or its key, do the same in every part.
            is_index = position > 0 and node.name in ("gather", "sort", "random_fold_in")
            is_index |= node.name in RAGGED_MATMULS and position == 2  # the groups' sizes
            if is_index or (node.kind is Kind.SCATTER and position == 1):
                kept: dict[Cause, Node] = {
                    x: at for x, at in operand.faults.items() if x is Cause.ORDER
                }
                operand = operands[position] = Growth(faults=kept)
            faults = operand.faults | faults
        degree, origin, own = self._degree(node, operands)
        if node.name == "iota" and node.params["dimension"] in self._grown(node.results[0]):
            own = {Cause.NUMBERS: node}
        elif self._moves_samples(node) or (node.name == "rem" and Cause.NUMBERS in faults):
            own = {Cause.ORDER: node}
        elif node.name == "div" and self.graph.has_samples(node.operands[1]):
            faults.pop(Cause.PLAIN_MEAN, None)
        elif node.name == "div" and operands[0].degree == operands[1].degree == 1:
            own = {Cause.PLAIN_MEAN: node}
        return Growth(degree, origin, own | faults)

    def _degree(self, node: Node, operands: list[Growth]) -> Growth:
        name, degrees = node.name, [x.degree for x in operands]
        origin = next((x.origin for x in operands if x.degree), None)
        if node.kind in _NOT_SEEN or (name == "row" and 0 in self._grown(node.operands[0])):
            return Growth(math.nan)
        if terms := self._summed_dims(node):
            return Growth(sum(degrees) + terms, (Cause.SUM, node))
        if name in ("mul", "dot_general", "div"):
            return Growth(degrees[0] + (-degrees[1] if name == "div" else degrees[1]), origin)
        if name in _POWERS or name == "integer_pow":
            return Growth(degrees[0] * (_POWERS.get(name) or node.params["y"]), origin)
        if name in _COMPARISONS:  # such as the guard against a count of 0
            return Growth()
        if any(map(math.isnan, degrees)):
            return Growth(math.nan)
        if name in _KEEP_DEGREE or node.kind in _MOVING:
            # Constants do not count: they are guards, as in maximum(count, 1).
            pairs = list(zip(node.operands, degrees, strict=True))[name == "select_n" :]
            distinct = {round(degree, 6) for x, degree in pairs if degree or x in self.varying}
            if len(distinct) < 2:
                return Growth(sum(distinct), origin)
        causes = (x._replace(faults={}).causes for x in operands)
        return Growth(faults=next(filter(None, causes), {}))

    def _summed_dims(self, node: Node) -> int:
        """The number of dims of samples over which the operation sums."""
        if node.name == "scatter-add":
            return max(len(self._grown(node.operands[2])) - len(self._grown(node.operands[0])), 0)
        if node.name not in ("reduce_sum", "dot_general"):
            return 0
        params = node.params
        summed = params["axes"] if node.name == "reduce_sum" else params["dimension_numbers"][0][0]
        return len(set(summed).intersection(self._grown(node.operands[0])))

    def _moves_samples(self, node: Node) -> bool:
        """Whether it flips, shuffles, rolls or queues the samples, or picks some of them."""
        # A sort by the batch's own numbers only regroups the samples, as for experts.
        if node.name == "rev" or (
            node.name == "sort" and not self.graph.has_samples(node.results[0])
        ):
            return not set(mixed_positions(node)).isdisjoint(self._grown(node.operands[0]))
        if node.name not in ("slice", "concatenate", "dynamic_slice", "dynamic_update_slice"):
            return False
        arrays = [x for x in (*node.operands, *node.results) if x.shape]
        for dim in {dim for x in arrays for dim in self._grown(x)}:
            sizes = {x.shape[dim] for x in arrays}
            is_shift = node.name.startswith("dynamic") or (
                node.name == "concatenate" and any(size % self.num_samples for size in sizes)
            )
            is_uneven = any(self.twins[x].shape[dim] != 2 * x.shape[dim] for x in arrays)
            if len(sizes) > 1 and (is_shift or is_uneven):
                return True
        return False
