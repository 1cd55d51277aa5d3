"""Detects where a loss mixes the examples of a batch.

Averaging a loss over *sub-batches* (micro-batches, or the local batches of workers) gives the loss
of the global batch only if it treats each example independently, sums over the examples, and is
linear in those sums. Anything else *mixes* the examples. With ``h = model(x)``::

    (h ** 2).mean()                 # no mixing
    ((h - h.mean(0)) ** 2).mean()   # STATISTIC: nonlinear use of a sum, as in BatchNorm
    h.max()                         # STATISTIC
    logsumexp(h @ h.T)              # PAIRS: two batch dims, as in a contrastive loss
    h[batch["edges"]].mean()        # INDEX: data indexes the batch dim, as in a graph network
    (h[:n] * h[n:]).mean()          # ORDER: also a sort, window or convolution along the batch
    (h * mask).sum() / mask.sum()   # COUNT: harmless if the loss also reports the count
    h.mean(0) @ (h > 0).mean(0)     # STATISTIC: the model's own counts, as in a balancing loss

Permuting the examples, or sorting tokens by expert, is not mixing. The analysis is a heuristic: it
does not look inside a ``shard_map``, a kernel, a callback or an unknown primitive, and passes the
findings for their operands on to their results.
"""

import enum
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.compiler.analysis.ragged import RAGGED_MATMULS
from jdml.tracing.dim_links import dim_links, get_indexed_dims, get_mixed_dims
from jdml.tracing.linearity import BILINEAR_PRIMITIVES, is_affine
from jdml.tracing.primitives import OpKind, get_named_axes
from jdml.tracing.scopes import UNCHECKED_SCOPE
from jdml.tracing.walk import get_name_stack, is_float


class SampleMixingKind(enum.Enum):
    """A kind of mixing. The values complete the sentence "The loss ..." in a message."""

    STATISTIC = "uses a statistic of the batch"
    PAIRS = "combines pairs of samples"
    INDEX = "indexes the samples with values from the batch"
    ORDER = "depends on the samples' positions in the batch"
    COUNT = "divides by a count of the batch"


class SampleMixing(NamedTuple):
    """The kind and the ``file:line`` of an operation that mixes examples."""

    kind: SampleMixingKind
    line: str


def find_mixing(
    graph: DataflowGraph,
    loss: GraphArray,
    *,
    worker_axes: Collection[str] = (),
    is_contiguous: bool = False,
) -> SampleMixing | None:
    """Returns the first place where the loss mixes examples, or None.

    A division by a count is reported only if there is no other kind of mixing.

    Args:
      graph: The graph of a function that computes the loss on one sub-batch.
      loss: The array to check.
      worker_axes: The axes that together span all sub-batches. A collective over them yields a
        statistic of the global batch, which is not reported.
      is_contiguous: Whether each sub-batch is a contiguous range of examples. If so, mixing within
        the groups of a batch reshaped to ``[groups, group_size]`` is not reported.
    """
    analysis = _MixingAnalysis(graph, loss, frozenset(worker_axes), is_contiguous)
    state = analysis.run().get(loss)
    if state is not None and state.level is _MixingLevel.MIXED:
        return SampleMixing(state.kind, state.origin.line)
    return next(
        (SampleMixing(SampleMixingKind.COUNT, node.line) for node in analysis.count_divisions), None
    )


class _MixingLevel(enum.IntEnum):
    """The extent to which an array combines examples, from least to most severe."""

    COUNT = 1  # A function of sums over the data that has no gradient, such as mask.sum().
    SUM = 2  # Linear in sums over the examples.
    MIXED = 3  # Any other combination of examples.


class _MixingState(NamedTuple):
    """The mixing level of an array, and the operation that combined the examples."""

    level: _MixingLevel
    origin: GraphNode
    kind: SampleMixingKind = SampleMixingKind.STATISTIC


_UNANALYZED_KINDS = (OpKind.SHARD_MAP, OpKind.OPAQUE, OpKind.UNKNOWN, OpKind.KERNEL)


class _MixingAnalysis:
    """A forward dataflow analysis that assigns a state to each array that combines examples.

    A state starts at a node that sums or mixes examples (``_get_initial_state``), and flows toward
    the loss (``_propagate``). Each array keeps the most severe state that reaches it.

    Attributes:
      needed: The arrays on which the loss depends.
      nodes: The nodes on a path from the batch to the loss.
      differentiated: The arrays through which a gradient can flow to the weights.
      from_data_only: The arrays that depend on the batch but not on the weights.
      unsummed: The arrays reached from the batch without summing over the examples.
      slices: For each dim created by slicing a batch dim, the first ``(offset, stride)`` seen.
      count_divisions: The nodes that scale an array by a count.
    """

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
        # Exclude indices computed by a router or by sorting the batch, because they only regroup
        # the examples.
        self.from_data_only = graph.find_dependents(
            graph.batch, lambda x: not (x.kind is OpKind.ALONG_DIM and self._acts_along_batch(x))
        )
        self.from_data_only -= graph.from_weights
        self.unsummed = graph.find_dependents(graph.batch, lambda x: not self._sums_over_batch(x))
        self.slices: dict[DimId, tuple[int, int]] = {}
        self.count_divisions: list[GraphNode] = []

    def run(self) -> dict[GraphArray, _MixingState]:
        """Returns the state of each array that combines examples."""
        initial_states = [self._get_initial_state(node) for node in self.nodes]
        states: dict[GraphArray, _MixingState] = {}
        has_changed = True
        # Loop carries need repeated sweeps. Levels only increase, so this terminates.
        while has_changed:
            has_changed = False
            self.count_divisions = []
            for node, state in zip(self.nodes, initial_states, strict=True):
                candidates = [*self._propagate(node, states), *([state] if state else [])]
                if not candidates:
                    continue
                highest = max(candidates, key=lambda x: x.level)
                for result in node.results:
                    if result not in states or states[result].level < highest.level:
                        states[result], has_changed = highest, True
        return states

    # Operations that combine examples

    def _is_batch_dim(self, dim: DimId) -> bool:
        """Checks whether a dim ranges over examples that may end up in different sub-batches.

        In a batch reshaped to ``[groups, group_size]``, the first dim is the *major* one.
        """
        layout = self.graph.get_example_layout(dim)
        return (
            layout is not None and layout.count > 1 and (layout.is_major or not self.is_contiguous)
        )

    def _has_batch_dim_at(self, array: GraphArray, positions: Sequence[int]) -> bool:
        return any(self._is_batch_dim(array.dims[position]) for position in positions)

    def _acts_along_batch(self, node: GraphNode) -> bool:
        return self._has_batch_dim_at(node.operands[0], get_mixed_dims(node.equations[-1]))

    def _get_initial_state(self, node: GraphNode) -> _MixingState | None:
        """Returns the state that the node itself introduces, or None if it combines no examples."""
        kind = self._classify_mixing(node)
        combines_examples = kind or self._sums_over_batch(node)
        if not combines_examples or any(
            UNCHECKED_SCOPE in get_name_stack(x) for x in node.equations
        ):
            return None
        if kind:
            return _MixingState(_MixingLevel.MIXED, node, kind)
        has_gradient = not self.differentiated.isdisjoint(node.results)
        return _MixingState(_MixingLevel.SUM if has_gradient else _MixingLevel.COUNT, node)

    def _sums_over_batch(self, node: GraphNode) -> bool:
        if node.name in ("reduce_sum", "cumsum", "dot_general"):
            return self._acts_along_batch(node)
        if node.name == "carry":  # A scan over the examples accumulates them in its carry.
            return any(self._has_batch_dim_at(array, [0]) for array in node.params["stacked"])
        if node.kind is OpKind.SCATTER:  # For example, a sum per class or per expert.
            has_batch_dim = [any(map(self._is_batch_dim, x.dims)) for x in node.operands]
            # Operand 0 is the destination, and operand 1 holds the indices.
            return has_batch_dim[1] and not has_batch_dim[0]
        return False

    def _classify_mixing(self, node: GraphNode) -> SampleMixingKind | None:
        """Returns how the node mixes examples, or None if it at most sums over them."""
        first = node.operands[0]
        if any(map(self._has_two_batch_dims, node.results)):
            return SampleMixingKind.PAIRS
        if node.kind in (OpKind.GATHER, OpKind.SCATTER):
            return SampleMixingKind.INDEX if self._indexes_batch_by_data(node) else None
        if node.kind is OpKind.COLLECTIVE:
            is_gathered = node.name.startswith("all_gather") and any(
                map(self._is_batch_dim, first.dims)
            )
            is_partial_gather = is_gathered and not self._spans_all_workers(node)
            return SampleMixingKind.PAIRS if is_partial_gather else None
        if node.name in ("slice", "split"):
            return SampleMixingKind.ORDER if self._is_combined_with_other_slice(node) else None
        if node.kind is OpKind.CONVOLUTION:
            _, *feature_and_spatial = node.params["dimension_numbers"].lhs_spec
            # A vmap over the kernel moves the examples into feature groups, which do not mix.
            is_grouped = node.params["feature_group_count"] > 1
            mixed_dims = feature_and_spatial[1:] if is_grouped else feature_and_spatial
            convolves_batch = self._has_batch_dim_at(first, mixed_dims)
            return SampleMixingKind.ORDER if convolves_batch else None
        if node.kind is OpKind.LINEAR_ALGEBRA:
            is_matrix = len(first.dims) - len(dim_links(node.equations[-1])) == 2
            has_batch_in_matrix = is_matrix and self._has_batch_dim_at(first, [-2, -1])
            return SampleMixingKind.STATISTIC if has_batch_in_matrix else None
        combining_kinds = (OpKind.REDUCTION, OpKind.ALONG_DIM, OpKind.WINDOW)
        if node.kind not in combining_kinds or self._sums_over_batch(node):
            return None
        # Ignore integers and booleans, such as the maximum sequence length. They only tell a model
        # how much to compute.
        used = [x for x in node.results if x in self.needed] if node.name == "sort" else [first]
        if any(map(is_float, used)) and self._acts_along_batch(node):
            is_reduction = node.kind is OpKind.REDUCTION
            return SampleMixingKind.STATISTIC if is_reduction else SampleMixingKind.ORDER
        return None

    def _has_two_batch_dims(self, array: GraphArray) -> bool:
        layouts = [self.graph.get_example_layout(dim) for dim in array.dims]
        major = [x for x in layouts if x is not None and x.is_major and x.count > 1]
        # An operand of a scan over groups has the shape [groups, group_size]. Those two dims count
        # as one batch dim.
        return len(major) > len({x.is_group for x in major})

    def _indexes_batch_by_data(self, node: GraphNode) -> bool:
        """Checks whether a gather or scatter indexes a batch dim with indices from the data."""
        operand, indices = node.operands[:2]
        indexed = get_indexed_dims(node.equations[-1])
        # In logits[arange(n), labels] only the second component comes from the batch.
        producer = self.producers.get(indices)
        is_concatenated = producer is not None and producer.name == "concatenate"
        components = producer.operands if producer and is_concatenated else ()
        if len(components) != len(indexed):
            components = [indices] * len(indexed)
        return any(
            component in self.from_data_only and self._has_batch_dim_at(operand, [position])
            for position, component in zip(indexed, components, strict=True)
        )

    def _is_combined_with_other_slice(self, node: GraphNode) -> bool:
        """Checks whether two different slices of the batch are combined, as in ``x[:n] - x[n:]``.

        The graph joins the dims of arrays that are combined, so such slices have the same root dim.
        """
        operand, is_combined = node.operands[0], False
        for position, dim in enumerate(operand.dims):
            layout = self.graph.get_example_layout(dim)
            if layout is None or not self._is_batch_dim(dim):
                continue
            # The dim cycles through the examples `outer` times, as in concatenated batches, so
            # offsets that differ by `period` select the same examples.
            period, start = operand.shape[position] // layout.outer, 0
            for result in node.results:
                stride, size = 1, result.shape[position]
                if node.name == "slice":
                    start = node.params["start_indices"][position]
                    stride = node.params["strides"][position] if node.params["strides"] else 1
                # In contiguous sub-batches, x[::2] and x[1::2] still pair the same examples.
                selection = (start // stride if self.is_contiguous else start) % period, stride
                root = self.graph.find_root(result.dims[position])
                if 1 < size < operand.shape[position]:
                    is_combined |= self.slices.setdefault(root, selection) != selection
                start += size
        return is_combined

    def _spans_all_workers(self, node: GraphNode) -> bool:
        return bool(self.worker_axes) and self.worker_axes <= get_named_axes(node.equations[-1])

    # Propagation from operands to results

    def _propagate(
        self, node: GraphNode, states: dict[GraphArray, _MixingState]
    ) -> Iterator[_MixingState]:
        """Yields the state that each operand passes on to the node's results.

        Apart from the special cases, a sum or count becomes SUM in a linear operation and MIXED in
        any other. Scaling by a count yields nothing, and is recorded in ``count_divisions``.
        """
        if (radicand := self._find_radicand(node)) is not None:
            yield from [states[radicand]] if radicand in states else []
            return
        # Skip the group sizes of a ragged matmul, which only assign rows to experts.
        operands = node.operands[:2] if node.name in RAGGED_MATMULS else node.operands
        from_batch = [x for x in operands if self.graph.depends_on_batch(x)]
        is_count = [x not in self.unsummed and x not in self.differentiated for x in from_batch]
        stays_count = all(is_count) and self.differentiated.isdisjoint(node.results)
        is_product = (
            node.name in ("div", "mul", "dot_general")
            and len(from_batch) > 1
            and is_float(node.results[0])
        )
        is_scaling = is_product and node.name != "dot_general"
        for position, operand in enumerate(operands):
            if (state := states.get(operand)) is None:
                continue
            if node.kind in (OpKind.GATHER, OpKind.SCATTER) and position == 1:
                # Indices derived from sums, as in a counting sort, only regroup the examples.
                if not self._sums_over_batch(state.origin):
                    yield state
            elif node.kind is OpKind.COLLECTIVE and self._spans_all_workers(node):
                # The collective makes a sum, count, maximum or minimum global, and thus correct.
                if state.level is _MixingLevel.MIXED and node.name not in ("pmax", "pmin"):
                    yield state
            elif state.level is _MixingLevel.MIXED or node.kind in _UNANALYZED_KINDS or stays_count:
                yield state
            elif state.level is _MixingLevel.COUNT and (node.name, position) == ("select_n", 0):
                continue  # This is a guard against a count of zero.
            elif is_product and self._has_several_model_counts(state):
                yield _MixingState(_MixingLevel.MIXED, node)
            elif state.level is _MixingLevel.COUNT and is_scaling:
                self.count_divisions.append(node)
            else:
                # A factor that is a count was recorded above, and is treated as a constant here.
                others_are_constant = len(from_batch) - sum(is_count) <= 1
                is_linear = _is_linear(node, position, others_are_constant)
                yield state._replace(level=_MixingLevel.SUM if is_linear else _MixingLevel.MIXED)

    def _find_radicand(self, node: GraphNode) -> GraphArray | None:
        """Returns ``s`` if the node computes ``sqrt(s) ** 2``, as a squared norm does."""
        if node.name != "square" and (node.name != "integer_pow" or node.params["y"] != 2):
            return None
        producer = self.producers.get(node.operands[0])
        while producer and producer.name == "link":  # the result of a call
            producer = self.producers.get(producer.operands[0])
        return producer.operands[0] if producer and producer.name == "sqrt" else None

    def _has_several_model_counts(self, state: _MixingState) -> bool:
        """Checks for counts such as the tokens per expert, which no reported count can replace."""
        counts = state.origin.results[0]
        is_from_model = counts in self.graph.from_weights
        return state.level is _MixingLevel.COUNT and is_from_model and counts.size > 1


def _is_linear(node: GraphNode, position: int, others_are_constant: bool) -> bool:
    """Checks whether an operation is linear in the operand at ``position``."""
    if node.kind is OpKind.ANNOTATION:  # It may be a synthetic node, which has no equation.
        return True
    if node.name in (*BILINEAR_PRIMITIVES, "div") and not others_are_constant:
        return False
    return is_affine(node.equations[-1], [position])
