"""Finds where a loss mixes its samples, so that it is not the mean of its parts' losses.

A loss can be computed in parts if it treats each sample alone, sums over the samples, and is linear
in such sums. Anything else mixes them:

- a sum over the samples that is not used linearly, as in BatchNorm, or their maximum;
- an array with two dims of samples, such as the similarities of a contrastive loss;
- an index from the batch into the samples, such as the edges of a flat graph;
- a sort, a window or a convolution along the samples, or two slices of them that are combined;
- a division by a count of the batch, as in a masked mean, which the parts can report instead.

A permutation of the samples mixes nothing, and neither does sorting tokens by their experts. The
analysis does not look into a ``shard_map``, a kernel or a callback.
"""

import enum
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.tracing.graph_rules import get_mixed_dims
from jdml.tracing.primitives import OpKind, get_named_axes
from jdml.tracing.ragged import RAGGED_MATMULS
from jdml.tracing.walk import get_name_stack, is_float

UNCHECKED_SCOPE = "jdml.unchecked"
"""The ``jax.named_scope`` of a part of jdml's own models whose mixing is not reported."""


class SampleMixingKind(enum.Enum):
    """How a loss mixes its samples; the values continue the sentence "The loss ..."."""

    STATISTIC = "uses a statistic of the batch"
    PAIRS = "combines pairs of samples"
    INDEX = "indexes the samples with numbers from the batch"
    ORDER = "depends on the samples' positions in the batch"
    COUNT = "divides by a count of the batch"


class SampleMixing(NamedTuple):
    """How a loss mixes its samples, and at which ``file:line``."""

    kind: SampleMixingKind
    line: str


def find_mixing(
    graph: DataflowGraph,
    loss: GraphArray,
    *,
    worker_axes: Collection[str] = (),
    is_contiguous: bool = False,
) -> SampleMixing | None:
    """The first place at which the loss mixes its samples; a count only if there is no other.

    Args:
      graph: The graph of a function that computes the loss on one part of the batch.
      loss: The loss among its arrays.
      spanning: Axes whose collectives reach all parts, so that they give sums of the whole batch.
      keeps_groups: Whether the parts are contiguous. They then keep the groups that a loss forms by
        reshaping ``[batch]`` to ``[groups, samples of a group]``.
    """
    analysis = _MixingAnalysis(graph, loss, frozenset(worker_axes), is_contiguous)
    state = analysis.run().get(loss)
    if state is not None and state.level is _MixingLevel.MIXED:
        return SampleMixing(state.kind, state.origin.line)
    return next(
        (SampleMixing(SampleMixingKind.COUNT, node.line) for node in analysis.count_divisions), None
    )


class _MixingLevel(enum.IntEnum):
    COUNT = 1  # a function of sums over the data, without a gradient
    SUM = 2  # linear in sums over the samples
    MIXED = 3


class _MixingState(NamedTuple):
    """What an array knows of other samples, and the operation from which it knows it."""

    level: _MixingLevel
    origin: GraphNode
    kind: SampleMixingKind = SampleMixingKind.STATISTIC


_ADDITIVE = frozenset({
    "add", "add_any", "convert_element_type", "copy", "cumsum", "neg", "real", "reduce_precision",
    "reduce_sum", "stop_gradient", "sub",
})  # fmt: skip
_DATA_MOVEMENT_KINDS = (
    OpKind.ANNOTATION,
    OpKind.REARRANGE,
    OpKind.GATHER,
    OpKind.SCATTER,
    OpKind.COLLECTIVE,
)
_UNANALYZED_KINDS = (OpKind.SHARD_MAP, OpKind.OPAQUE, OpKind.UNKNOWN, OpKind.KERNEL)


class _MixingAnalysis:
    """Carries a ``_State`` from each operation over the samples to the loss."""

    def __init__(
        self,
        graph: DataflowGraph,
        loss: GraphArray,
        worker_axes: frozenset[str],
        is_contiguous: bool,
    ) -> None:
        self.graph, self.worker_axes, self.is_contiguous = graph, worker_axes, is_contiguous
        needed = graph.find_dependencies([loss])
        self.nodes = [
            node
            for node in graph.nodes
            if any(x in needed and graph.depends_on_batch(x) for x in node.results)
        ]
        self.needed = needed
        self.producers = {array: node for node in graph.nodes for array in node.results}
        self.differentiated = graph.find_dependents(
            graph.weights, lambda x: x.name != "stop_gradient" and any(map(is_float, x.results))
        )
        # An index that a router, or a sort of the samples, has computed only regroups them.
        self.from_data_only = graph.find_dependents(
            graph.batch, lambda x: not (x.kind is OpKind.ALONG_DIM and self._acts_along_batch(x))
        )
        self.from_data_only -= graph.from_weights
        self.unsummed = graph.find_dependents(graph.batch, lambda x: not self._sums_over_batch(x))
        self.slices: dict[DimId, tuple[int, int]] = {}
        self.count_divisions: list[GraphNode] = []

    def run(self) -> dict[GraphArray, _MixingState]:
        """The states of all arrays that have one. Levels only rise, so the passes end."""
        own = [self._get_initial_state(node) for node in self.nodes]
        states: dict[GraphArray, _MixingState] = {}
        has_changed = True
        while has_changed:  # a further pass follows the carries of loops
            has_changed = False
            self.count_divisions = []
            for node, state in zip(self.nodes, own, strict=True):
                found = [*self._propagate(node, states), *([state] if state else [])]
                if not found:
                    continue
                highest = max(found, key=lambda x: x.level)
                for result in node.results:
                    if result not in states or states[result].level < highest.level:
                        states[result], has_changed = highest, True
        return states

    # Where samples meet

    def _is_batch_dim(self, dim: DimId) -> bool:
        samples = self.graph.get_example_layout(dim)
        return (
            samples is not None
            and samples.count > 1
            and (samples.is_major or not self.is_contiguous)
        )

    def _has_batch_dim_at(self, array: GraphArray, positions: Sequence[int]) -> bool:
        return any(self._is_batch_dim(array.dims[position]) for position in positions)

    def _acts_along_batch(self, node: GraphNode) -> bool:
        return self._has_batch_dim_at(node.operands[0], get_mixed_dims(node))

    def _get_initial_state(self, node: GraphNode) -> _MixingState | None:
        """The state that an operation gives its results by combining samples."""
        way = self._classify_mixing(node)
        if not (way or self._sums_over_batch(node)) or any(
            UNCHECKED_SCOPE in get_name_stack(x) for x in node.equations
        ):
            return None
        if way:
            return _MixingState(_MixingLevel.MIXED, node, way)
        has_gradient = not self.differentiated.isdisjoint(node.results)
        return _MixingState(_MixingLevel.SUM if has_gradient else _MixingLevel.COUNT, node)

    def _sums_over_batch(self, node: GraphNode) -> bool:
        if node.name in ("reduce_sum", "cumsum"):
            return self._acts_along_batch(node)
        if node.name == "dot_general":
            (contracted, _), _ = node.params["dimension_numbers"]
            return self._has_batch_dim_at(node.operands[0], contracted)
        if node.name == "carry":
            return any(self._has_batch_dim_at(array, [0]) for array in node.params["stacked"])
        if node.kind is OpKind.SCATTER:  # into classes or experts, for example
            has_samples = [any(map(self._is_batch_dim, x.dims)) for x in node.operands]
            return has_samples[1] and not has_samples[0]
        return False

    def _classify_mixing(self, node: GraphNode) -> SampleMixingKind | None:
        first = node.operands[0]
        if any(map(self._has_two_batch_dims, node.results)):
            return SampleMixingKind.PAIRS
        if node.kind in (OpKind.GATHER, OpKind.SCATTER):
            return SampleMixingKind.INDEX if self._indexes_batch_by_data(node) else None
        if node.kind is OpKind.COLLECTIVE:
            is_gathered = node.name.startswith("all_gather") and any(
                map(self._is_batch_dim, first.dims)
            )
            return (
                SampleMixingKind.PAIRS
                if is_gathered and not self._spans_all_workers(node)
                else None
            )
        if node.name in ("slice", "split"):
            return SampleMixingKind.ORDER if self._is_combined_with_other_slice(node) else None
        if node.kind is OpKind.CONVOLUTION:
            _, *others = node.params["dimension_numbers"].lhs_spec
            is_grouped = node.params["feature_group_count"] > 1  # a vmap of the kernel
            return (
                SampleMixingKind.ORDER
                if self._has_batch_dim_at(first, others[is_grouped:])
                else None
            )
        if node.kind is OpKind.LINEAR_ALGEBRA and len(first.dims) > 1:
            takes_matrices = node.name not in ("lu_pivots_to_permutation", "tridiagonal_solve")
            return (
                SampleMixingKind.STATISTIC
                if takes_matrices and self._has_batch_dim_at(first, [-2, -1])
                else None
            )
        if node.kind not in (
            OpKind.REDUCTION,
            OpKind.ALONG_DIM,
            OpKind.WINDOW,
        ) or self._sums_over_batch(node):
            return None
        # Integers and booleans, such as the largest length, only tell a model how much to compute.
        used = [x for x in node.results if x in self.needed] if node.name == "sort" else [first]
        if any(map(is_float, used)) and self._acts_along_batch(node):
            return (
                SampleMixingKind.STATISTIC
                if node.kind is OpKind.REDUCTION
                else SampleMixingKind.ORDER
            )
        return None

    def _has_two_batch_dims(self, array: GraphArray) -> bool:
        marks = [self.graph.get_example_layout(dim) for dim in array.dims]
        major = [x for x in marks if x is not None and x.is_major and x.count > 1]
        # The stacked operands of a scan over groups have a dim of groups and one of their samples.
        return len(major) > len({x.is_group for x in major})

    def _indexes_batch_by_data(self, node: GraphNode) -> bool:
        operand, indices = node.operands[:2]
        numbers = node.params["dimension_numbers"]
        is_gather = node.kind is OpKind.GATHER
        indexed = numbers.start_index_map if is_gather else numbers.scatter_dims_to_operand_dims
        # In logits[arange(n), labels] only the second component comes from the batch.
        producer = self.producers.get(indices)
        is_joined = producer is not None and producer.name == "concatenate"
        components = producer.operands if producer and is_joined else ()
        if len(components) != len(indexed):
            components = [indices] * len(indexed)
        return any(
            component in self.from_data_only and self._has_batch_dim_at(operand, [position])
            for position, component in zip(indexed, components, strict=True)
        )

    def _is_combined_with_other_slice(self, node: GraphNode) -> bool:
        """Whether a slice of the samples is combined with another, as in ``x[:n] - x[n:]``."""
        operand, meets = node.operands[0], False
        for position, dim in enumerate(operand.dims):
            samples = self.graph.get_example_layout(dim)
            if samples is None or not self._is_batch_dim(dim):
                continue
            period, start = operand.shape[position] // samples.outer, 0
            for result in node.results:
                stride, size = 1, result.shape[position]
                if node.name == "slice":
                    start = node.params["start_indices"][position]
                    stride = node.params["strides"][position] if node.params["strides"] else 1
                # Contiguous parts keep x[::2] beside x[1::2].
                place = (start // stride if self.is_contiguous else start) % period, stride
                root = self.graph.find_root(result.dims[position])
                if 1 < size < operand.shape[position]:
                    meets |= self.slices.setdefault(root, place) != place
                start += size
        return meets

    def _spans_all_workers(self, node: GraphNode) -> bool:
        return bool(self.worker_axes) and self.worker_axes <= get_named_axes(node.equations[-1])

    # What becomes of their sums

    def _propagate(
        self, node: GraphNode, states: dict[GraphArray, _MixingState]
    ) -> Iterator[_MixingState]:
        """The state that each operand gives the results."""
        # The sizes of the groups only say which rows belong to which expert.
        operands = node.operands[:2] if node.name in RAGGED_MATMULS else node.operands
        from_batch = [x for x in operands if self.graph.depends_on_batch(x)]
        is_count = [x not in self.unsummed and x not in self.differentiated for x in from_batch]
        stays_count = all(is_count) and self.differentiated.isdisjoint(node.results)
        is_scaling = node.name in ("div", "mul") and from_batch[1:] and is_float(node.results[0])
        for position, operand in enumerate(operands):
            if (state := states.get(operand)) is None:
                continue
            if node.kind in (OpKind.GATHER, OpKind.SCATTER) and position == 1:
                # Places that were counted out, as in a counting sort, only regroup the samples.
                if not self._sums_over_batch(state.origin):
                    yield state
            elif node.kind is OpKind.COLLECTIVE and self._spans_all_workers(node):
                if state.level is _MixingLevel.MIXED and node.name not in ("pmax", "pmin"):
                    yield state
            elif state.level is _MixingLevel.MIXED or node.kind in _UNANALYZED_KINDS or stays_count:
                yield state
            elif state.level is _MixingLevel.COUNT and (node.name, position) == ("select_n", 0):
                continue  # a guard against a count of 0
            elif state.level is _MixingLevel.COUNT and is_scaling:
                self.count_divisions.append(node)
            else:
                # The other factor may be a count, which the case above has noted.
                is_linear = _is_linear(node, position, len(from_batch) - sum(is_count) <= 1)
                yield state._replace(level=_MixingLevel.SUM if is_linear else _MixingLevel.MIXED)


def _is_linear(node: GraphNode, position: int, others_are_constant: bool) -> bool:
    """Whether an operation is linear in the operand at this position."""
    if node.name in ("mul", "dot_general", "conv_general_dilated"):
        return others_are_constant
    if node.name == "div":
        return position == 0 and others_are_constant
    if node.name == "select_n":
        return position > 0
    if node.name == "dynamic_slice":
        return position == 0
    return node.name in _ADDITIVE or node.kind in _DATA_MOVEMENT_KINDS
