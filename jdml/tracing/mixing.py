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

from jdml.tracing.graph import Array, Dim, Graph, Node
from jdml.tracing.operations import mixed_positions
from jdml.tracing.primitives import Kind, named_axes
from jdml.tracing.ragged import RAGGED_MATMULS
from jdml.tracing.walk import is_float, scope_of

UNCHECKED_SCOPE = "jdml.unchecked"
"""The ``jax.named_scope`` of a part of jdml's own models whose mixing is not reported."""


class Way(enum.Enum):
    """How a loss mixes its samples; the values continue the sentence "The loss ..."."""

    STATISTIC = "uses a statistic of the batch"
    PAIRS = "combines pairs of samples"
    INDEX = "indexes the samples with numbers from the batch"
    ORDER = "depends on the samples' positions in the batch"
    COUNT = "divides by a count of the batch"


class Mixing(NamedTuple):
    """How a loss mixes its samples, and at which ``file:line``."""

    way: Way
    line: str


def find_mixing(
    graph: Graph, loss: Array, *, spanning: Collection[str] = (), keeps_groups: bool = False
) -> Mixing | None:
    """The first place at which the loss mixes its samples; a count only if there is no other.

    Args:
      graph: The graph of a function that computes the loss on one part of the batch.
      loss: The loss among its arrays.
      spanning: Axes whose collectives reach all parts, so that they give sums of the whole batch.
      keeps_groups: Whether the parts are contiguous. They then keep the groups that a loss forms by
        reshaping ``[batch]`` to ``[groups, samples of a group]``.
    """
    analysis = _Analysis(graph, loss, frozenset(spanning), keeps_groups)
    state = analysis.run().get(loss)
    if state is not None and state.level is _Level.MIXED:
        return Mixing(state.way, state.origin.line)
    return next((Mixing(Way.COUNT, node.line) for node in analysis.divisions), None)


class _Level(enum.IntEnum):
    COUNT = 1  # a function of sums over the data, without a gradient
    SUM = 2  # linear in sums over the samples
    MIXED = 3


class _State(NamedTuple):
    """What an array knows of other samples, and the operation from which it knows it."""

    level: _Level
    origin: Node
    way: Way = Way.STATISTIC


_ADDITIVE = frozenset({
    "add", "add_any", "convert_element_type", "copy", "cumsum", "neg", "real", "reduce_precision",
    "reduce_sum", "stop_gradient", "sub",
})  # fmt: skip
_MOVING = (Kind.ANNOTATION, Kind.REARRANGE, Kind.GATHER, Kind.SCATTER, Kind.COLLECTIVE)
_NOT_SEEN = (Kind.REGION, Kind.OPAQUE, Kind.UNKNOWN, Kind.KERNEL)


class _Analysis:
    """Carries a ``_State`` from each operation over the samples to the loss."""

    def __init__(
        self, graph: Graph, loss: Array, spanning: frozenset[str], keeps_groups: bool
    ) -> None:
        self.graph, self.spanning, self.keeps_groups = graph, spanning, keeps_groups
        needed = graph.needed_for([loss])
        self.nodes = [
            node
            for node in graph.nodes
            if any(x in needed and graph.has_samples(x) for x in node.results)
        ]
        self.needed = needed
        self.producers = {array: node for node in graph.nodes for array in node.results}
        self.differentiated = graph.reached_from(
            graph.weights, lambda x: x.name != "stop_gradient" and any(map(is_float, x.results))
        )
        # An index that a router, or a sort of the samples, has computed only regroups them.
        self.given = graph.reached_from(
            graph.batch, lambda x: not (x.kind is Kind.ALONG and self._runs_along_samples(x))
        )
        self.given -= graph.from_weights
        self.unsummed = graph.reached_from(graph.batch, lambda x: not self._sums(x))
        self.slices: dict[Dim, tuple[int, int]] = {}
        self.divisions: list[Node] = []

    def run(self) -> dict[Array, _State]:
        """The states of all arrays that have one. Levels only rise, so the passes end."""
        own = [self._own_state(node) for node in self.nodes]
        states: dict[Array, _State] = {}
        has_changed = True
        while has_changed:  # a further pass follows the carries of loops
            has_changed = False
            self.divisions = []
            for node, state in zip(self.nodes, own, strict=True):
                found = [*self._passed_on(node, states), *([state] if state else [])]
                if not found:
                    continue
                highest = max(found, key=lambda x: x.level)
                for result in node.results:
                    if result not in states or states[result].level < highest.level:
                        states[result], has_changed = highest, True
        return states

    # Where samples meet

    def _is_samples(self, dim: Dim) -> bool:
        samples = self.graph.samples_in(dim)
        return (
            samples is not None
            and samples.count > 1
            and (samples.is_major or not self.keeps_groups)
        )

    def _has_samples_at(self, array: Array, positions: Sequence[int]) -> bool:
        return any(self._is_samples(array.dims[position]) for position in positions)

    def _runs_along_samples(self, node: Node) -> bool:
        return self._has_samples_at(node.operands[0], mixed_positions(node))

    def _own_state(self, node: Node) -> _State | None:
        """The state that an operation gives its results by combining samples."""
        way = self._mixes(node)
        if not (way or self._sums(node)) or any(
            UNCHECKED_SCOPE in scope_of(x) for x in node.equations
        ):
            return None
        if way:
            return _State(_Level.MIXED, node, way)
        has_gradient = not self.differentiated.isdisjoint(node.results)
        return _State(_Level.SUM if has_gradient else _Level.COUNT, node)

    def _sums(self, node: Node) -> bool:
        if node.name in ("reduce_sum", "cumsum"):
            return self._runs_along_samples(node)
        if node.name == "dot_general":
            (contracted, _), _ = node.params["dimension_numbers"]
            return self._has_samples_at(node.operands[0], contracted)
        if node.name == "carry":
            return any(self._has_samples_at(array, [0]) for array in node.params["stacked"])
        if node.kind is Kind.SCATTER:  # into classes or experts, for example
            has_samples = [any(map(self._is_samples, x.dims)) for x in node.operands]
            return has_samples[1] and not has_samples[0]
        return False

    def _mixes(self, node: Node) -> Way | None:
        first = node.operands[0]
        if any(map(self._has_pairs, node.results)):
            return Way.PAIRS
        if node.kind in (Kind.GATHER, Kind.SCATTER):
            return Way.INDEX if self._indexes_samples(node) else None
        if node.kind is Kind.COLLECTIVE:
            is_gathered = node.name.startswith("all_gather") and any(
                map(self._is_samples, first.dims)
            )
            return Way.PAIRS if is_gathered and not self._spans(node) else None
        if node.name in ("slice", "split"):
            return Way.ORDER if self._meets_other_slice(node) else None
        if node.kind is Kind.CONVOLUTION:
            _, *others = node.params["dimension_numbers"].lhs_spec
            is_grouped = node.params["feature_group_count"] > 1  # a vmap of the kernel
            return Way.ORDER if self._has_samples_at(first, others[is_grouped:]) else None
        if node.kind is Kind.LINEAR_ALGEBRA and len(first.dims) > 1:
            takes_matrices = node.name not in ("lu_pivots_to_permutation", "tridiagonal_solve")
            return (
                Way.STATISTIC if takes_matrices and self._has_samples_at(first, [-2, -1]) else None
            )
        if node.kind not in (Kind.REDUCTION, Kind.ALONG, Kind.WINDOW) or self._sums(node):
            return None
        # Integers and booleans, such as the largest length, only tell a model how much to compute.
        used = [x for x in node.results if x in self.needed] if node.name == "sort" else [first]
        if any(map(is_float, used)) and self._runs_along_samples(node):
            return Way.STATISTIC if node.kind is Kind.REDUCTION else Way.ORDER
        return None

    def _has_pairs(self, array: Array) -> bool:
        marks = [self.graph.samples_in(dim) for dim in array.dims]
        major = [x for x in marks if x is not None and x.is_major and x.count > 1]
        # The stacked operands of a scan over groups have a dim of groups and one of their samples.
        return len(major) > len({x.is_group for x in major})

    def _indexes_samples(self, node: Node) -> bool:
        operand, indices = node.operands[:2]
        numbers = node.params["dimension_numbers"]
        is_gather = node.kind is Kind.GATHER
        indexed = numbers.start_index_map if is_gather else numbers.scatter_dims_to_operand_dims
        # In logits[arange(n), labels] only the second component comes from the batch.
        producer = self.producers.get(indices)
        is_joined = producer is not None and producer.name == "concatenate"
        components = producer.operands if producer and is_joined else ()
        if len(components) != len(indexed):
            components = [indices] * len(indexed)
        return any(
            component in self.given and self._has_samples_at(operand, [position])
            for position, component in zip(indexed, components, strict=True)
        )

    def _meets_other_slice(self, node: Node) -> bool:
        """Whether a slice of the samples is combined with another, as in ``x[:n] - x[n:]``."""
        operand, meets = node.operands[0], False
        for position, dim in enumerate(operand.dims):
            samples = self.graph.samples_in(dim)
            if samples is None or not self._is_samples(dim):
                continue
            period, start = operand.shape[position] // samples.outer, 0
            for result in node.results:
                stride, size = 1, result.shape[position]
                if node.name == "slice":
                    start = node.params["start_indices"][position]
                    stride = node.params["strides"][position] if node.params["strides"] else 1
                # Contiguous parts keep x[::2] beside x[1::2].
                place = (start // stride if self.keeps_groups else start) % period, stride
                root = self.graph.root(result.dims[position])
                if 1 < size < operand.shape[position]:
                    meets |= self.slices.setdefault(root, place) != place
                start += size
        return meets

    def _spans(self, node: Node) -> bool:
        return bool(self.spanning) and self.spanning <= named_axes(node.equations[-1])

    # What becomes of their sums

    def _passed_on(self, node: Node, states: dict[Array, _State]) -> Iterator[_State]:
        """The state that each operand gives the results."""
        # The sizes of the groups only say which rows belong to which expert.
        operands = node.operands[:2] if node.name in RAGGED_MATMULS else node.operands
        from_batch = [x for x in operands if self.graph.has_samples(x)]
        is_count = [x not in self.unsummed and x not in self.differentiated for x in from_batch]
        stays_count = all(is_count) and self.differentiated.isdisjoint(node.results)
        is_scaling = node.name in ("div", "mul") and from_batch[1:] and is_float(node.results[0])
        for position, operand in enumerate(operands):
            if (state := states.get(operand)) is None:
                continue
            if node.kind in (Kind.GATHER, Kind.SCATTER) and position == 1:
                # Places that were counted out, as in a counting sort, only regroup the samples.
                if not self._sums(state.origin):
                    yield state
            elif node.kind is Kind.COLLECTIVE and self._spans(node):
                if state.level is _Level.MIXED and node.name not in ("pmax", "pmin"):
                    yield state
            elif state.level is _Level.MIXED or node.kind in _NOT_SEEN or stays_count:
                yield state
            elif state.level is _Level.COUNT and (node.name, position) == ("select_n", 0):
                continue  # a guard against a count of 0
            elif state.level is _Level.COUNT and is_scaling:
                self.divisions.append(node)
            else:
                # The other factor may be a count, which the case above has noted.
                is_linear = _is_linear(node, position, len(from_batch) - sum(is_count) <= 1)
                yield state._replace(level=_Level.SUM if is_linear else _Level.MIXED)


def _is_linear(node: Node, position: int, others_are_constant: bool) -> bool:
    """Whether an operation is linear in the operand at this position."""
    if node.name in ("mul", "dot_general", "conv_general_dilated"):
        return others_are_constant
    if node.name == "div":
        return position == 0 and others_are_constant
    if node.name == "select_n":
        return position > 0
    if node.name == "dynamic_slice":
        return position == 0
    return node.name in _ADDITIVE or node.kind in _MOVING
