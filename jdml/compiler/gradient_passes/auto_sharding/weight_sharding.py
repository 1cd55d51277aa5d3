"""Chooses a ``PartitionSpec`` for each weight: tensor parallelism over ``model``, then FSDP.

This is the search behind ``infer_specs``. Sharding a dimension group over ``model`` partitions all
weights and contractions that have it. In each such contraction, the one array without the group
must be all-reduced: the result in the forward pass, or an operand's gradient in the backward pass.
These collectives are called *exchanges* below.

The search greedily picks the groups that partition the most work per byte sent. This finds
Megatron's column- and row-parallel pairs (Shoeybi et al., 2019), whose all-reduced arrays are the
smallest. ``fsdp`` then shards one dim of each large weight, preferably a different one. The axis
``seq`` of context parallelism shards the same dim further, so that one all-gather covers both.
``expert`` shards the experts of a mixture (see ``experts``), and joins ``fsdp`` in other weights.

For ``relu(x @ up) @ down`` the hidden dimension is the cheapest group, so ``up`` gets ``P("fsdp",
"model")`` and ``down`` gets ``P("model", "fsdp")``. An unknown primitive is assumed to need its
arrays unsharded, which raises the cost of their groups.
"""

import collections
import dataclasses
import heapq
import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import jax
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.analysis.graph import (
    DataflowGraph,
    DimGroups,
    DimId,
    GraphArray,
    ImpliedCollective,
    MatmulOp,
)
from jdml.compiler.gradient_passes.auto_sharding.costs import ReshardCosts
from jdml.compiler.gradient_passes.auto_sharding.experts import EXPERT, find_experts
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.sharding.mesh import SEQ
from jdml.sharding.rules import axes_to_entry
from jdml.tracing.components import group_by, group_by_each

MIN_SIZE = 2**16
"""FSDP does not shard weights with fewer elements; the same default as in ``infer_fsdp``."""

_MIN_SIZE_WORTH_GATHERING = 2**22
"""From this size on, a sharded update saves a GPU more time than the weight's collectives cost."""

_MIN_STATE_SHARE = 1 / 16
"""A training state below this share of a device's memory is not worth sharding for its size."""

FSDP_AXES = ("fsdp", EXPERT)
"""The mesh axes that shard both the batch and the weights."""

WEIGHT_AXES = (*FSDP_AXES, SEQ, "model")
"""The mesh axes over which weights are sharded."""

_MAX_RELATIVE_COST = 2.5
"""A group stays unsharded if its cost is more than this many times the average cost.

This excludes the width of the residual stream once the layers are sharded.
"""

_MAX_EXPANSION = 8
"""A matmul that expands its input by this factor is never sharded along its contracting dim.

That would all-reduce the large result. The typical case is an output head whose vocabulary size is
not divisible by the axis size.
"""


class TensorParallelShard(NamedTuple):
    """One device's shard of a weight after tensor parallelism, before FSDP.

    ``sizes`` is the shard's shape, with 1 for each dim that FSDP must not shard.
    """

    num_bytes: float
    sizes: tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class WeightSharding:
    """The weight specs chosen for one mesh, with their computation and communication.

    Attributes:
      specs: One spec for each of the graph's weights.
      flops: The FLOPs of all contractions in the traced function, over all devices.
      exchanges: The all-reduces and all-gathers over ``model``, forward and backward.
      dim_groups: The dimension groups for this size of ``model``.
      sharded_groups: Each group that ``model`` shards → its rank, with 0 for the first chosen.
      weight_shards: Each weight's shard under ``model`` alone.
    """

    specs: list[P]
    flops: int
    exchanges: list[ImpliedCollective]
    dim_groups: DimGroups
    sharded_groups: dict[DimId, int]
    weight_shards: list[TensorParallelShard]
    _roles: dict[GraphArray, tuple[str | None, ...]] = dataclasses.field(default_factory=dict)

    def get_dim_roles(self, array: GraphArray) -> tuple[str | None, ...]:
        """Returns ``"batch"``, ``"model"`` or None for each dim of an activation."""
        if array not in self._roles:
            self._roles[array] = tuple(self._find_roles(array))
        return self._roles[array]

    def _find_roles(self, array: GraphArray) -> list[str | None]:
        groups = self.dim_groups.get_groups(array)
        roles: list[str | None] = [None] * len(groups)
        if (position := _find_model_dim(groups, self.sharded_groups)) is not None:
            roles[position] = "model"
        if self.dim_groups.has_batch_dim(array):
            roles[[group in self.dim_groups.batch for group in groups].index(True)] = "batch"
        return roles


def choose_weight_sharding(
    graph: DataflowGraph,
    sizes: Mapping[str, int],
    min_size: int = MIN_SIZE,
    min_size_for_seq: int = 0,
) -> WeightSharding:
    """Chooses the spec of every weight in ``graph``.

    Args:
      graph: The dataflow graph of a loss.
      sizes: The sizes of the mesh axes ``data`` and ``WEIGHT_AXES``; 1 if absent. If ``expert``
        does not divide the number of experts, it shards their weights as ``fsdp`` does.
      min_size: FSDP does not shard weights with fewer elements.
      min_size_for_seq: ``seq`` shards a smaller weight, or layer of a stack, only beside FSDP.
    """
    search = _TensorParallelSearch(graph, sizes.get("model", 1), sizes.get(EXPERT, 1))
    specs = [
        search.make_spec(weight, sizes, min_size, min_size_for_seq) for weight in graph.weights
    ]
    if any(sizes.get(axis, 1) > 1 for axis in FSDP_AXES):
        # The first specs are a draft. Use them to find the weights that are cheaper to leave
        # sharded than to gather, and choose again with their preferred dims.
        placement = ArrayPlacement(graph, specs, sizes, FSDP_AXES, sizes.get("data", 1))
        preferred = _find_preferred_fsdp_dims(placement)
        specs = [
            search.make_spec(x, sizes, min_size, min_size_for_seq, preferred.get(x))
            for x in graph.weights
        ]
    shards = [search.get_weight_shard(weight, min_size) for weight in graph.weights]
    return WeightSharding(
        specs,
        search.flops,
        search.exchanges,
        search.dim_groups,
        search.sharded_groups,
        shards,
    )


def choose_min_size_for_seq(params: PyTree, memory_bytes: float) -> int:
    """Returns the size from which ``seq`` alone should shard a weight of a planned step."""
    weight_bytes = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(params))
    state_bytes = 4 * weight_bytes  # with the gradients and Adam's moments
    return _MIN_SIZE_WORTH_GATHERING if state_bytes < _MIN_STATE_SHARE * memory_bytes else 0


def has_weight_axis(sizes: Mapping[str, int]) -> bool:
    """Checks whether one of the ``WEIGHT_AXES`` has several devices."""
    return any(sizes.get(axis, 1) > 1 for axis in WEIGHT_AXES)


def find_model_exchanges(
    graph: DataflowGraph, axis_size: int, expert_size: int = 1
) -> list[ImpliedCollective]:
    """Returns the collectives of the best tensor parallelism over ``axis_size`` devices."""
    return _TensorParallelSearch(graph, axis_size, expert_size).exchanges


def _find_preferred_fsdp_dims(placement: ArrayPlacement) -> dict[GraphArray, int]:
    """Returns the dim that ``fsdp`` should shard, for each weight that is cheaper not to gather."""
    costs = ReshardCosts(placement, can_place_weights=True)
    stationary = ContractionPartitioning(costs).find_stationary_weights()
    return {
        weight: position
        for weight, layout in stationary.items()
        for position, group in enumerate(placement.dim_groups.get_groups(weight))
        if group in layout.values()
    }


def count_exchange_bytes(exchanges: Iterable[ImpliedCollective]) -> int:
    """Returns the bytes sent on a large axis, where an all-reduce costs twice an all-gather."""
    return sum(x.array.num_bytes * x.repeats * (2 if x.is_sum else 1) for x in exchanges)


def _find_model_dim(groups: Sequence[DimId], ranks: Mapping[DimId, int]) -> int | None:
    """Returns the index of the dim that ``model`` shards, given each dim's group; or None.

    The group with the best rank wins. If two dims are in that group, the last wins, which is the
    output dim of a kernel.
    """
    ranked = [(ranks[group], -position) for position, group in enumerate(groups) if group in ranks]
    return -min(ranked)[1] if ranked else None


class _TensorParallelSearch:
    """A greedy search for the dimension groups to shard over ``model``, run by the constructor.

    Attributes:
      sharded_groups: Each chosen group → its rank, with 0 for the first chosen.
      exchanges: The collectives that the chosen groups require.
      expert_dims: Each weight whose experts the axis ``expert`` shards → the position of that dim.
      num_weights: The total number of elements in all weights.
      contractions: Group → the contractions that have it.
      weights: Group → the weights that have it.
      other_exchanges: Group → the collectives outside of contractions if it is sharded.
    """

    def __init__(self, graph: DataflowGraph, axis_size: int, expert_size: int) -> None:
        self.graph = graph
        self.axis_size = axis_size
        self.dim_groups = dim_groups = graph.get_dim_groups(axis_size)
        self.sharded_groups: dict[DimId, int] = {}
        self.exchanges: list[ImpliedCollective] = []
        self.flops = sum(op.flops for op in graph.matmuls)
        self.num_weights = sum(weight.size for weight in graph.weights)
        # Groups that neither `model` nor FSDP may shard, such as the dim that a scan runs over.
        self.unsplittable = {dim_groups.group_by_dim[dim] for dim in graph.unshardable_dims}
        self.expert_dims = {
            weight: position
            for experts in (find_experts(graph) if expert_size > 1 else ())
            for weight, position in experts.weights.items()
            if experts.number % expert_size == 0
        }
        self.unsplittable |= {dim_groups.get_groups(x)[i] for x, i in self.expert_dims.items()}
        self.contractions = group_by_each(
            graph.matmuls,
            lambda op: {group for array in op.arrays for group in dim_groups.get_groups(array)},
        )
        self.weights = group_by_each(graph.weights, lambda x: set(dim_groups.get_groups(x)))
        exchanges = [*dim_groups.collectives, *self._find_slice_exchanges()]
        self.other_exchanges = group_by(exchanges, lambda x: dim_groups.group_by_dim[x.dim])
        if axis_size > 1:
            self._run()

    def _run(self) -> None:
        """Searches twice: without a cost limit, then with a limit derived from the first result."""
        conflicts = self._find_conflicts()
        # A group conflicts with itself if it occurs twice in one activation.
        candidates = [group for group in self._find_candidates() if group not in conflicts[group]]
        costs = self._choose_cheapest(candidates, conflicts, max_cost=math.inf)
        # Bytes sent per fraction of the FLOPs that is partitioned, over all chosen groups.
        mean_cost = (
            count_exchange_bytes(self.exchanges)
            * max(self.flops, 1)
            / max(self.count_sharded_flops(), 1)
        )
        # A large vocabulary is so cheap to shard that a limit based on the mean alone would exclude
        # the layers. So costs near the median are accepted too, which keeps the attention heads
        # along with the hidden units.
        max_cost = max(_MAX_RELATIVE_COST * mean_cost, 1.25 * statistics.median_low(costs or [0]))
        self._choose_cheapest(candidates, conflicts, max_cost)

    def count_sharded_flops(self) -> int:
        """Returns the FLOPs of the contractions that the chosen groups partition."""
        return sum(op.flops for op in self.graph.matmuls if self.is_sharded(op))

    def _choose_cheapest(
        self, candidates: list[DimId], conflicts: dict[DimId, set[DimId]], max_cost: float
    ) -> list[float]:
        """Chooses groups from scratch, cheapest first, up to ``max_cost``; returns their costs."""
        self.sharded_groups, self.exchanges, costs = {}, [], []
        queue = sorted((self._compute_cost(group), group) for group in candidates)
        while queue:
            queued_cost, group = heapq.heappop(queue)
            cost = self._compute_cost(group)
            # A queued cost is stale if another group has since sharded some of the same
            # contractions.
            if cost > queued_cost:
                heapq.heappush(queue, (cost, group))
            elif (
                cost <= max_cost
                and cost < math.inf
                and conflicts[group].isdisjoint(self.sharded_groups)
            ):
                self.exchanges += self._find_exchanges(group)
                self.sharded_groups[group] = len(self.sharded_groups)
                costs.append(cost)
        return costs

    def make_spec(
        self,
        weight: GraphArray,
        sizes: Mapping[str, int],
        min_size: int,
        min_size_for_seq: int,
        preferred_dim: int | None = None,
    ) -> P:
        """Returns a spec with ``model`` on the weight's best group, and then the other axes.

        In order of priority, ``fsdp`` picks ``preferred_dim``, a dim without ``model``, a dim that
        occurs in a contraction, and the largest dim. ``expert`` and ``seq`` prefer the same dim,
        except that ``expert`` shards the experts of a weight that has some, however small it is.
        """
        groups = self.dim_groups.get_groups(weight)
        axes: list[tuple[str, ...]] = [()] * len(groups)
        if (position := _find_model_dim(groups, self.sharded_groups)) is not None:
            axes[position] = ("model",)
        remaining = [axis for axis in (*FSDP_AXES, SEQ) if sizes.get(axis, 1) > 1]
        if (position := self.expert_dims.get(weight)) is not None:
            axes[position] = (remaining.pop(remaining.index(EXPERT)),)
        shape = list(self.get_weight_shard(weight, min_size).sizes)
        if remaining == [SEQ] and math.prod(shape) < min_size_for_seq:
            remaining = []

        def rank(i: int) -> tuple[bool, bool, bool, int]:
            return i == preferred_dim, not axes[i], groups[i] in self.contractions, weight.shape[i]

        for axis in remaining:
            if divisible := [i for i, size in enumerate(shape) if size % sizes[axis] == 0]:
                preferred_dim = max(divisible, key=rank)
                axes[preferred_dim] += (axis,)
                shape[preferred_dim] //= sizes[axis]
        return P(*map(axes_to_entry, axes)) if any(axes) else P()

    def get_weight_shard(self, weight: GraphArray, min_size: int) -> TensorParallelShard:
        """Returns the shard of ``weight`` that remains after sharding the chosen groups."""
        groups = self.dim_groups.get_groups(weight)
        position = _find_model_dim(groups, self.sharded_groups)
        shape = [n // self.axis_size if i == position else n for i, n in enumerate(weight.shape)]
        # If the dim that a scan runs over were sharded, every iteration would gather all layers.
        sizes = tuple(
            1 if group in self.unsplittable or weight.size < min_size else size
            for group, size in zip(groups, shape, strict=True)
        )
        return TensorParallelShard(
            weight.num_bytes / (1 if position is None else self.axis_size), sizes
        )

    def is_sharded(self, op: MatmulOp) -> bool:
        """Checks whether one of the chosen groups partitions ``op``."""
        return any(
            group in self.sharded_groups
            for array in op.arrays
            for group in self.dim_groups.get_groups(array)
        )

    def _find_slice_exchanges(self) -> Iterator[ImpliedCollective]:
        """Yields the all-gathers of full arrays that sharding one of their slices would cause.

        XLA propagates a slice's sharding back to the full array, even if no weight benefits. For
        example, sharding the low modes of a spectrum makes XLA gather the full spectrum for its
        FFT.
        """
        for scope in self.graph.scope.walk():
            for slice_op in scope.slices.values():
                *slices, full = sorted(
                    (*slice_op.operands, *slice_op.results), key=lambda array: array.size
                )
                for sliced in slices:
                    for dim, group in zip(
                        sliced.dims, self.dim_groups.get_groups(full), strict=False
                    ):
                        if group != self.dim_groups.group_by_dim[dim] and group not in self.weights:
                            yield ImpliedCollective(dim, full, scope.repeats, is_sum=False)

    def _find_candidates(self) -> list[DimId]:
        """Returns the shardable groups that occur in both a weight and a contraction."""
        graph, dim_groups = self.graph, self.dim_groups
        indivisible = [dim for dim, size in enumerate(graph.sizes) if size % self.axis_size]
        excluded = (
            {dim_groups.group_by_dim[dim] for dim in indivisible}
            | self.unsplittable
            | dim_groups.batch
        )
        for op in graph.matmuls:
            weights = [array for array in op.arrays if not dim_groups.has_batch_dim(array)]
            # The indices of a write into a cache have no batch dim either.
            if len(weights) == 1 and (0 in op.operands or not dim_groups.has_batch_dim(op.result)):
                result_groups = set(dim_groups.get_groups(op.result))
                weight_groups = set(dim_groups.get_groups(weights[0]))
                # Result dims that the weight lacks, such as the sequence, act as batch dims.
                excluded |= result_groups - weight_groups
                smallest = min(x.size for x in op.arrays if x not in weights)
                if op.flops and op.result.size >= _MAX_EXPANSION * smallest:
                    excluded |= weight_groups - result_groups
        return [
            group for group in self.weights if group in self.contractions and group not in excluded
        ]

    def _find_conflicts(self) -> dict[DimId, set[DimId]]:
        """Maps each group to the groups that share an activation with it.

        One mesh axis cannot shard two dims of the same array, so such groups exclude each other.
        """
        conflicts: dict[DimId, set[DimId]] = collections.defaultdict(set)
        for groups in {tuple(self.dim_groups.get_groups(array)) for array in self.graph.arrays}:
            if not self.dim_groups.batch.isdisjoint(groups):
                for position, group in enumerate(groups):
                    conflicts[group].update(groups[:position], groups[position + 1 :])
        return conflicts

    def _compute_cost(self, group: DimId) -> float:
        """Returns the bytes that sharding ``group`` would send, divided by its benefit.

        The benefit is the fraction of all FLOPs that the group newly partitions, plus the fraction
        of all weight elements that it shards.
        """
        unsharded = [op for op in self.contractions[group] if not self.is_sharded(op)]
        benefit = sum(op.flops for op in unsharded) / max(self.flops, 1)
        # Saved memory only counts if no contraction needs this group unsharded, because FSDP can
        # save the same memory.
        if len(unsharded) == len(self.contractions[group]):
            benefit += sum(weight.size for weight in self.weights[group]) / self.num_weights
        return count_exchange_bytes(self._find_exchanges(group)) / benefit if benefit else math.inf

    def _find_exchanges(self, group: DimId) -> list[ImpliedCollective]:
        """Returns the additional collectives that sharding ``group`` would require."""
        # Keyed by array: the query, key and value projections share their input's all-reduce.
        by_array: dict[GraphArray, ImpliedCollective] = {}
        for op in self.contractions[group]:
            with_group = [
                array for array in op.arrays if group in self.dim_groups.get_groups(array)
            ]
            without_group = [array for array in op.arrays if array not in with_group]
            activations = [array for array in with_group if self.dim_groups.has_batch_dim(array)]
            if self.is_sharded(op):
                # Another group already partitions the contraction, so this one must be gathered.
                sent, is_sum = activations, False
            elif any(self.dim_groups.get_groups(array).count(group) > 1 for array in with_group):
                # The group occurs twice in one array, as in a recurrent kernel.
                sent, is_sum = activations[:1], True
            elif op.kind == "lookup" or self.graph.has_gradients:
                # Count only the result. Indices have no gradient, and in a differentiated graph the
                # gradients are results of other contractions.
                sent, is_sum = [array for array in without_group if array is op.result], True
            else:
                sent, is_sum = without_group, True
            by_array |= {
                array: ImpliedCollective(group, array, op.repeats, is_sum) for array in sent
            }
        return [*by_array.values(), *self.other_exchanges[group]]
