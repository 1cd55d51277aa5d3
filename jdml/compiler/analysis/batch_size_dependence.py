"""Finds the arrays that depend on the batch size or on the order of the examples.

Such arrays change if a loss is computed per micro-batch and averaged. The analysis compares two
traces of a function, with batch sizes n and 2n, and assigns each array an *exponent* e, meaning
that its values scale like ``n ** e``::

    total = losses.sum()     # exponent 1, cause SUM
    total / len(losses)      # exponent 1 - 1 = 0: independent of the batch size
    jnp.log(total)           # not a power of n, so SUM becomes a permanent cause
    losses[::-1]             # permanent cause ORDER

The results of an unknown primitive, a callback, a collective or a ``shard_map`` get the exponent
NaN, which is not reported. The exception is a kernel or callback with a result for each example,
which is taken to be independent of the batch size if its operands are.
"""

import enum
import itertools
import math
from typing import NamedTuple

import numpy as np

from jdml.compiler.analysis import trace
from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.analysis.ragged import RAGGED_MATMULS
from jdml.tracing.dim_links import get_mixed_dims
from jdml.tracing.primitives import OpKind
from jdml.tracing.scopes import UNCHECKED_SCOPE
from jdml.tracing.walk import get_frames, get_name_stack, is_user_file


class DependenceCause(enum.Enum):
    """A reason why an array changes when the batch is split.

    The values complete the sentence "The loss ..." in a warning. ``PLAIN_MEAN`` marks a division by
    the batch size. It only matters if the loss also reports a count, such as the number of unmasked
    tokens, by which the micro-batches are weighted.
    """

    ORDER = "depends on the samples' positions in the batch"
    EXAMPLE_INDICES = "uses the indices of the samples in the batch"
    SUM = "sums over the samples"
    SIZE = "depends on the number of samples"
    PLAIN_MEAN = "averages over the samples instead of over the reported count"


class BatchSizeDependence(NamedTuple):
    """The dependence of one array on the size and the order of the batch.

    Attributes:
      exponent: The values scale like ``batch_size ** exponent``. NaN if unknown.
      origin: The cause of a nonzero exponent, and the node that introduced it.
      permanent_causes: Dependences that rescaling cannot cancel, each with the node that introduced
        it.
    """

    exponent: float = 0
    origin: tuple[DependenceCause, GraphNode] | None = None
    permanent_causes: dict[DependenceCause, GraphNode] = {}  # noqa: RUF012

    @property
    def causes(self) -> dict[DependenceCause, GraphNode]:
        """The permanent causes, plus ``origin`` if the exponent is nonzero."""
        scaling_causes = dict([self.origin] if self.origin and abs(self.exponent) > 1e-6 else [])
        return scaling_causes | self.permanent_causes

    @property
    def is_sum(self) -> bool:
        """Whether the array is proportional to a sum over the examples."""
        is_summed = set(self.causes) - {DependenceCause.PLAIN_MEAN} == {DependenceCause.SUM}
        is_scaled = DependenceCause.SUM not in self.permanent_causes
        return is_summed and is_scaled and math.isclose(self.exponent, 1)


POWERS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2}
COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge", "is_finite")
PRESERVE_EXPONENT = (
    "abs", "add", "add_any", "clamp", "convert_element_type", "copy", "max", "min", "neg",
    "reduce_sum", "select_n", "stop_gradient", "sub",
)  # fmt: skip
_INDEXED_AFTER_FIRST_OPERAND = ("dynamic_slice", "gather", "random_fold_in", "sort")
_DATA_MOVEMENT_KINDS = (OpKind.ANNOTATION, OpKind.REARRANGE, OpKind.GATHER, OpKind.SCATTER)
_UNANALYZED_KINDS = (OpKind.COLLECTIVE, OpKind.SHARD_MAP, OpKind.OPAQUE, OpKind.UNKNOWN)


def find_batch_size_dependence(
    graph: DataflowGraph, doubled: DataflowGraph, batch_size: int
) -> dict[GraphArray, BatchSizeDependence]:
    """Returns the dependence of each array that ``graph`` computes.

    Args:
      graph: The graph of a function, traced with ``batch_size`` examples.
      doubled: The graph of the same function with twice as many examples. If its operations differ
        from those of ``graph``, the result is empty.
      batch_size: The number of examples in ``graph``.
    """
    outlines = [
        [(x.name, len(x.operands), len(x.results)) for x in g.nodes] for g in (graph, doubled)
    ]
    return (
        _BatchSizeAnalysis(graph, doubled, batch_size).run() if outlines[0] == outlines[1] else {}
    )


def is_from_user_code(node: GraphNode) -> bool:
    """Checks whether user code inside the traced function created the operation."""
    if any(UNCHECKED_SCOPE in get_name_stack(x) for x in node.equations):
        return False
    for equation in node.equations:
        files = (frame.file_name for frame in get_frames(equation))
        # Frames are ordered innermost first. Ignore the callers of the tracing itself.
        if any(map(is_user_file, itertools.takewhile(lambda x: x != trace.__file__, files))):
            return True
    return False


class _BatchSizeAnalysis:
    """A forward sweep over two graphs that differ only in their batch size."""

    def __init__(self, graph: DataflowGraph, doubled: DataflowGraph, batch_size: int) -> None:
        self.graph, self.doubled, self.batch_size = graph, doubled, batch_size
        # Maps each array of ``graph`` to its counterpart in ``doubled``.
        self.doubled_arrays: dict[GraphArray, GraphArray] = {}
        for a, b in zip(graph.nodes, doubled.nodes, strict=True):
            self.doubled_arrays.update(
                zip((*a.operands, *a.results), (*b.operands, *b.results), strict=True)
            )
        # The sweep extends this, so a loop's running total is a constant until it is added to.
        self.from_arguments = set(graph.scope.arguments)
        self.dependences: dict[GraphArray, BatchSizeDependence] = {}

    def run(self) -> dict[GraphArray, BatchSizeDependence]:
        for node in self.graph.nodes:
            dependence = self._propagate(node)
            is_constant = self.from_arguments.isdisjoint(node.operands)
            if not is_constant:
                self.from_arguments.update(node.results)
            # Several nodes write a loop carry or a cond result, so their causes are merged. A
            # constant, such as the 0 of a skipped branch, does not decide the exponent.
            for x in node.results:
                earlier = self.dependences.get(x, dependence)
                causes = dependence.permanent_causes | earlier.permanent_causes
                decisive = earlier if is_constant and not dependence.exponent else dependence
                self.dependences[x] = decisive._replace(permanent_causes=causes)
        return self.dependences

    def _find_growing_dims(self, array: GraphArray) -> list[int]:
        """Returns the positions of the dims whose size depends on the batch size."""
        sizes = zip(array.shape, self.doubled_arrays[array].shape, strict=False)
        return [dim for dim, (small, large) in enumerate(sizes) if small != large]

    def _get_dependence(self, array: GraphArray, reader: GraphNode) -> BatchSizeDependence:
        """Returns the dependence of an operand of the node ``reader``.

        A Python number such as ``len(x)`` appears as a literal that differs between the traces.
        """
        literals = (
            self.graph.literals.get(array),
            self.doubled.literals.get(self.doubled_arrays[array]),
        )
        if literals[0] is not None and literals[1] is not None and array.size == 1:
            small, large = (abs(complex(np.asarray(x).item())) for x in literals)
            if small < large or large < small:  # Unlike !=, this is false for NaN.
                exponent = math.log2(large / small) if small and large else 1
                return BatchSizeDependence(exponent, (DependenceCause.SIZE, reader))
        return self.dependences.get(array, BatchSizeDependence())

    def _propagate(self, node: GraphNode) -> BatchSizeDependence:
        """Computes the dependence of a node's results from the dependences of its operands.

        Collects the operands' permanent causes, computes the exponent, and then adds any cause that
        the node itself introduces. A cause that is also inherited keeps its earlier node.
        """
        operands = [self._get_dependence(x, node) for x in node.operands]
        inherited: dict[DependenceCause, GraphNode] = {}
        for position, operand in enumerate(operands):
            # Indices that select each example's own row or key work the same in every micro-batch,
            # so an index operand only passes on a dependence on order.
            is_index = position > 0 and node.name in _INDEXED_AFTER_FIRST_OPERAND
            is_index |= node.name == "dynamic_update_slice" and position > 1
            is_index |= node.name in RAGGED_MATMULS and position == 2  # The group sizes.
            if is_index or (node.kind is OpKind.SCATTER and position == 1):
                order_causes: dict[DependenceCause, GraphNode] = {
                    x: cause_node
                    for x, cause_node in operand.permanent_causes.items()
                    if x is DependenceCause.ORDER
                }
                operand = operands[position] = BatchSizeDependence(permanent_causes=order_causes)
            inherited = operand.permanent_causes | inherited
        exponent, origin, new_causes = self._compute_exponent(node, operands)
        is_example_index = node.name == "iota" and (
            node.params["dimension"] in self._find_growing_dims(node.results[0])
        )
        if is_example_index:
            new_causes = {DependenceCause.EXAMPLE_INDICES: node}
        elif self._reorders_examples(node) or (
            node.name == "rem" and DependenceCause.EXAMPLE_INDICES in inherited
        ):
            new_causes = {DependenceCause.ORDER: node}
        elif node.name == "div" and self.graph.depends_on_batch(node.operands[1]):
            # In a ratio such as mean(losses) / mean(mask), the batch size cancels.
            inherited.pop(DependenceCause.PLAIN_MEAN, None)
        elif node.name == "div" and operands[0].exponent == operands[1].exponent == 1:
            new_causes = {DependenceCause.PLAIN_MEAN: node}
        return BatchSizeDependence(exponent, origin, new_causes | inherited)

    def _compute_exponent(
        self, node: GraphNode, operands: list[BatchSizeDependence]
    ) -> BatchSizeDependence:
        """Returns the exponent of a node's results, without the operands' permanent causes."""
        name, exponents = node.name, [x.exponent for x in operands]
        origin = next((x.origin for x in operands if x.exponent), None)
        is_kernel = node.kind in (OpKind.OPAQUE, OpKind.UNKNOWN)
        if is_kernel and not any(exponents) and all(map(self._find_growing_dims, node.results)):
            return BatchSizeDependence()
        # A "row" node slices an operand of a scan. A scan over the examples is not analyzed.
        if node.kind in _UNANALYZED_KINDS or (
            name == "row" and 0 in self._find_growing_dims(node.operands[0])
        ):
            return BatchSizeDependence(math.nan)
        if num_summed := self._count_summed_batch_dims(node):
            return BatchSizeDependence(sum(exponents) + num_summed, (DependenceCause.SUM, node))
        if name in ("mul", "dot_general", "div"):
            return BatchSizeDependence(
                exponents[0] + (-exponents[1] if name == "div" else exponents[1]), origin
            )
        if name in POWERS or name == "integer_pow":
            return BatchSizeDependence(
                exponents[0] * (POWERS.get(name) or node.params["y"]), origin
            )
        if name in COMPARISONS:  # For example, a guard against a count of zero.
            return BatchSizeDependence()
        if any(map(math.isnan, exponents)):
            return BatchSizeDependence(math.nan)
        if name in PRESERVE_EXPONENT or node.kind in _DATA_MOVEMENT_KINDS:
            # Ignore the predicate of a select, and constants such as the 1 in maximum(count, 1).
            first_value = 1 if name == "select_n" else 0
            pairs = list(zip(node.operands, exponents, strict=True))[first_value:]
            distinct = {
                round(exponent, 6) for x, exponent in pairs if exponent or x in self.from_arguments
            }
            if len(distinct) < 2:  # The sum is the common exponent, or 0 if there is none.
                return BatchSizeDependence(sum(distinct), origin)
        # The result is not a power of the batch size, so a nonzero exponent becomes permanent.
        causes = (x._replace(permanent_causes={}).causes for x in operands)
        return BatchSizeDependence(permanent_causes=next(filter(None, causes), {}))

    def _count_summed_batch_dims(self, node: GraphNode) -> int:
        """Returns the number of batch dims over which the operation sums."""
        if node.name == "scatter-add":
            num_update_dims = len(self._find_growing_dims(node.operands[2]))
            num_target_dims = len(self._find_growing_dims(node.operands[0]))
            return max(num_update_dims - num_target_dims, 0)
        if node.name not in ("reduce_sum", "dot_general"):
            return 0
        summed = get_mixed_dims(node.equations[-1])
        return len(set(summed).intersection(self._find_growing_dims(node.operands[0])))

    def _reorders_examples(self, node: GraphNode) -> bool:
        """Checks whether the node flips, shuffles, rolls, enqueues or subsamples the examples."""
        # A sort by keys from the batch only regroups the examples, as in expert routing. A sort by
        # other keys is a shuffle.
        if node.name == "rev" or (
            node.name == "sort" and not self.graph.depends_on_batch(node.results[0])
        ):
            mixed_dims = set(get_mixed_dims(node.equations[-1]))
            return not mixed_dims.isdisjoint(self._find_growing_dims(node.operands[0]))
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
