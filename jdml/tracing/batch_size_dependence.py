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
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphNode
from jdml.tracing.graph_rules import get_mixed_dims
from jdml.tracing.mixing import UNCHECKED_SCOPE
from jdml.tracing.primitives import OpKind
from jdml.tracing.ragged import RAGGED_MATMULS
from jdml.tracing.walk import get_frames, get_name_stack, is_user_file


class DependenceCause(enum.Enum):
    """Why parts of the batch change an array; the values continue the sentence "The loss ..."."""

    ORDER = "depends on the samples' positions in the batch"
    EXAMPLE_INDICES = "numbers the samples"
    SUM = "sums over the samples"
    SIZE = "depends on the number of samples"
    PLAIN_MEAN = "has a mean that is not over its count"


class BatchSizeDependence(NamedTuple):
    """An array's degree (NaN if unknown), where that arose, and what no later factor can undo."""

    exponent: float = 0
    origin: tuple[DependenceCause, GraphNode] | None = None
    permanent_causes: dict[DependenceCause, GraphNode] = {}  # noqa: RUF012

    @property
    def causes(self) -> dict[DependenceCause, GraphNode]:
        """The faults, and the origin of a degree other than 0."""
        return (
            dict([self.origin] if self.origin and abs(self.exponent) > 1e-6 else [])
            | self.permanent_causes
        )


_POWERS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2}
_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge", "is_finite")
_PRESERVE_EXPONENT = (
    "abs", "add", "add_any", "clamp", "convert_element_type", "copy", "max", "min", "neg",
    "reduce_sum", "select_n", "stop_gradient", "sub",
)  # fmt: skip
_DATA_MOVEMENT_KINDS = (OpKind.ANNOTATION, OpKind.REARRANGE, OpKind.GATHER, OpKind.SCATTER)
_UNANALYZED_KINDS = (OpKind.COLLECTIVE, OpKind.SHARD_MAP, OpKind.OPAQUE, OpKind.UNKNOWN)


def find_batch_size_dependence(
    graph: DataflowGraph, doubled: DataflowGraph, batch_size: int
) -> dict[GraphArray, BatchSizeDependence]:
    """The growth of the graph's arrays; nothing if twice the samples give another program."""
    forms = [[(x.name, len(x.operands), len(x.results)) for x in g.nodes] for g in (graph, doubled)]
    return _BatchSizeAnalysis(graph, doubled, batch_size).run() if forms[0] == forms[1] else {}


def is_from_user_code(node: GraphNode) -> bool:
    """Whether the user's part of the traced function made the operation."""
    if any(UNCHECKED_SCOPE in get_name_stack(x) for x in node.equations):
        return False
    for equation in node.equations:
        files = (frame.file_name for frame in get_frames(equation))
        if any(map(is_user_file, itertools.takewhile(lambda x: x != trace.__file__, files))):
            return True
    return False


class _BatchSizeAnalysis:
    def __init__(self, graph: DataflowGraph, doubled: DataflowGraph, batch_size: int) -> None:
        self.graph, self.doubled, self.batch_size = graph, doubled, batch_size
        self.doubled_arrays: dict[GraphArray, GraphArray] = {}
        for a, b in zip(graph.nodes, doubled.nodes, strict=True):
            self.doubled_arrays.update(
                zip((*a.operands, *a.results), (*b.operands, *b.results), strict=True)
            )
        self.from_arguments = graph.find_dependents(graph.scope.arguments)
        self.dependences: dict[GraphArray, BatchSizeDependence] = {}

    def run(self) -> dict[GraphArray, BatchSizeDependence]:
        for node in self.graph.nodes:
            growth = self._propagate(node)
            for x in node.results:  # a loop's carry and a branch's result are written repeatedly
                faults = growth.permanent_causes | self.dependences.get(x, growth).permanent_causes
                self.dependences[x] = growth._replace(permanent_causes=faults)
        return self.dependences

    def _find_growing_dims(self, array: GraphArray) -> list[int]:
        """The dims whose sizes depend on the number of samples."""
        sizes = zip(array.shape, self.doubled_arrays[array].shape, strict=False)
        return [dim for dim, (small, large) in enumerate(sizes) if small != large]

    def _get_dependence(self, array: GraphArray, reader: GraphNode) -> BatchSizeDependence:
        pair = self.graph.literals.get(array), self.doubled.literals.get(self.doubled_arrays[array])
        if pair[0] is not None and pair[1] is not None and array.size == 1:
            small, large = (abs(complex(np.asarray(x).item())) for x in pair)
            if small < large or large < small:
                degree = math.log2(large / small) if small and large else 1
                return BatchSizeDependence(degree, (DependenceCause.SIZE, reader))
        return self.dependences.get(array, BatchSizeDependence())

    def _propagate(self, node: GraphNode) -> BatchSizeDependence:
        operands = [self._get_dependence(x, node) for x in node.operands]
        faults: dict[DependenceCause, GraphNode] = {}
        for position, operand in enumerate(operands):
            # Row numbers that pick each sample's own row, or its key, do the same in every part.
            is_index = position > 0 and node.name in ("gather", "sort", "random_fold_in")
            is_index |= node.name in RAGGED_MATMULS and position == 2  # the groups' sizes
            if is_index or (node.kind is OpKind.SCATTER and position == 1):
                kept: dict[DependenceCause, GraphNode] = {
                    x: at
                    for x, at in operand.permanent_causes.items()
                    if x is DependenceCause.ORDER
                }
                operand = operands[position] = BatchSizeDependence(permanent_causes=kept)
            faults = operand.permanent_causes | faults
        degree, origin, own = self._compute_exponent(node, operands)
        if node.name == "iota" and node.params["dimension"] in self._find_growing_dims(
            node.results[0]
        ):
            own = {DependenceCause.EXAMPLE_INDICES: node}
        elif self._reorders_examples(node) or (
            node.name == "rem" and DependenceCause.EXAMPLE_INDICES in faults
        ):
            own = {DependenceCause.ORDER: node}
        elif node.name == "div" and self.graph.depends_on_batch(node.operands[1]):
            faults.pop(DependenceCause.PLAIN_MEAN, None)
        elif node.name == "div" and operands[0].exponent == operands[1].exponent == 1:
            own = {DependenceCause.PLAIN_MEAN: node}
        return BatchSizeDependence(degree, origin, own | faults)

    def _compute_exponent(
        self, node: GraphNode, operands: list[BatchSizeDependence]
    ) -> BatchSizeDependence:
        name, degrees = node.name, [x.exponent for x in operands]
        origin = next((x.origin for x in operands if x.exponent), None)
        if node.kind in _UNANALYZED_KINDS or (
            name == "row" and 0 in self._find_growing_dims(node.operands[0])
        ):
            return BatchSizeDependence(math.nan)
        if terms := self._count_summed_batch_dims(node):
            return BatchSizeDependence(sum(degrees) + terms, (DependenceCause.SUM, node))
        if name in ("mul", "dot_general", "div"):
            return BatchSizeDependence(
                degrees[0] + (-degrees[1] if name == "div" else degrees[1]), origin
            )
        if name in _POWERS or name == "integer_pow":
            return BatchSizeDependence(degrees[0] * (_POWERS.get(name) or node.params["y"]), origin)
        if name in _COMPARISONS:  # such as the guard against a count of 0
            return BatchSizeDependence()
        if any(map(math.isnan, degrees)):
            return BatchSizeDependence(math.nan)
        if name in _PRESERVE_EXPONENT or node.kind in _DATA_MOVEMENT_KINDS:
            # Constants do not count: they are guards, as in maximum(count, 1).
            pairs = list(zip(node.operands, degrees, strict=True))[name == "select_n" :]
            distinct = {
                round(degree, 6) for x, degree in pairs if degree or x in self.from_arguments
            }
            if len(distinct) < 2:
                return BatchSizeDependence(sum(distinct), origin)
        causes = (x._replace(permanent_causes={}).causes for x in operands)
        return BatchSizeDependence(permanent_causes=next(filter(None, causes), {}))

    def _count_summed_batch_dims(self, node: GraphNode) -> int:
        """The number of dims of samples over which the operation sums."""
        if node.name == "scatter-add":
            return max(
                len(self._find_growing_dims(node.operands[2]))
                - len(self._find_growing_dims(node.operands[0])),
                0,
            )
        if node.name not in ("reduce_sum", "dot_general"):
            return 0
        params = node.params
        summed = params["axes"] if node.name == "reduce_sum" else params["dimension_numbers"][0][0]
        return len(set(summed).intersection(self._find_growing_dims(node.operands[0])))

    def _reorders_examples(self, node: GraphNode) -> bool:
        """Whether it flips, shuffles, rolls or queues the samples, or picks some of them."""
        # A sort by the batch's own numbers only regroups the samples, as for experts.
        if node.name == "rev" or (
            node.name == "sort" and not self.graph.depends_on_batch(node.results[0])
        ):
            return not set(get_mixed_dims(node)).isdisjoint(
                self._find_growing_dims(node.operands[0])
            )
        if node.name not in ("slice", "concatenate", "dynamic_slice", "dynamic_update_slice"):
            return False
        arrays = [x for x in (*node.operands, *node.results) if x.shape]
        for dim in {dim for x in arrays for dim in self._find_growing_dims(x)}:
            sizes = {x.shape[dim] for x in arrays}
            is_shift = node.name.startswith("dynamic") or (
                node.name == "concatenate" and any(size % self.batch_size for size in sizes)
            )
            is_uneven = any(self.doubled_arrays[x].shape[dim] != 2 * x.shape[dim] for x in arrays)
            if len(sizes) > 1 and (is_shift or is_uneven):
                return True
        return False
