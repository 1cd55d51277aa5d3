"""Chooses how to shard each matmul, convolution and embedding lookup to minimize communication.

For each contraction, the search picks a compute layout. ``activations`` turns the result into
sharding constraints. All other operations, including unknown primitives, are left to XLA.

Take ``tanh(x @ up) @ down`` on ``fsdp=8``, where each kernel has 64 MB and is stored sharded along
its hidden dimension. ``x`` and the result have ``a`` MB each, and the hidden activations ``4a``. By
the table in ``costs``, ignoring its factor 7/8, the forward and backward pass send:

- ``4 × 64`` MB if the axis shards the *batch*: each kernel is all-gathered, and its gradient is
  reduce-scattered. This is ordinary FSDP, and the best choice unless the batch is small.
- ``4a + 4 × 4a / 8`` MB if it shards the *hidden dimension*, one matmul at a time: the kernels are
  *stationary* (never gathered), ``x`` is gathered, and the hidden activations are resharded by
  batch between the matmuls.
- ``4a`` MB if the hidden activations keep their sharding between the matmuls. Contractions that
  share a layout in this way form a *region*. This option wins for ``a < 64``.

The same comparison decides to send looked-up rows instead of gathering an embedding table, to send
tokens to their experts, and to leave logits sharded by vocabulary.

Two kinds of contraction have no choice. A grouped matmul is always sharded by rows, and a later
pass sends these to the devices of their experts. Experts stay sharded over the axis ``expert``.
"""

import collections
import dataclasses
from collections.abc import Hashable, Iterable, Iterator, Sequence

from jdml.compiler.analysis.graph import DimId, GraphArray, GraphScope, MatmulOp, ScanOp
from jdml.compiler.gradient_passes.auto_sharding.costs import ReshardCosts
from jdml.compiler.gradient_passes.auto_sharding.expert_copies import (
    ExpertCopies,
    find_expert_copies,
)
from jdml.compiler.gradient_passes.auto_sharding.experts import EXPERT, find_experts, is_grouped_dot
from jdml.compiler.gradient_passes.auto_sharding.placement import BatchAxisLayout

BATCH_SHARDING_DISCOUNT = 0.9
"""Cost factor that favors sharding by batch.

A weight's all-gather can overlap with earlier work, while resharding an activation cannot.
"""

MIN_HOISTED_ITERATIONS, _MAX_LOOP_BYTES = 8, 2**28
"""Limits for hoisting weight all-gathers out of a scan: its length, and the extra memory.

The memory limit admits recurrent cells, but not a large model inside a loop over micro-batches,
which must stay sharded.
"""


class ContractionPartitioning:
    """The cheapest compute layout of each contraction in a graph; the constructor searches.

    Contractions are keyed by their result array, because a ``MatmulOp`` is not hashable.

    Attributes:
      contractions: The contractions that have a batch dimension.
      expert_groups: The dimension groups of the experts.
    """

    def __init__(self, costs: ReshardCosts) -> None:
        self.costs = costs
        self.placement = placement = costs.placement
        self.dim_groups = dim_groups = placement.dim_groups
        graph = placement.graph
        self.contractions = [
            x for x in graph.matmuls if any(map(dim_groups.has_batch_dim, x.arrays))
        ]
        self._unsplittable = {dim_groups.group_by_dim[dim] for dim in graph.unshardable_dims}
        self.expert_groups = {x.group for x in find_experts(graph)}
        # The result of the search: the layout of each contraction, and that of each region, keyed
        # by the dimension group that its activations share.
        self._layouts: dict[GraphArray, BatchAxisLayout] = {}
        self._regions: dict[DimId, BatchAxisLayout] = {}
        # The candidate layouts of each contraction.
        self._options = {x.result: self._list_layouts(x) for x in self.contractions}
        self._bytes_cache: dict[Hashable, float] = {}
        # For contractions whose weights are resharded once before a scan ("hoisted"), the number of
        # iterations that share this resharding.
        self._hoisted_iterations = dict(self._find_hoisted_contractions(graph.scope))
        # Compute layouts of matmul and convolution weights. Lookups are decided last, so that a
        # tied embedding table can reuse the layout of its matmul.
        self._matmul_weight_layouts: dict[frozenset[DimId], BatchAxisLayout] = {}

        lookups = [x for x in self.contractions if x.kind == "lookup"]
        others = [x for x in self.contractions if x.kind != "lookup"]
        self._choose_layouts(others)
        for op in others:
            for weight in filter(placement.is_weight_like, op.arrays):
                layout = self.get_array_layout(weight, op)
                self._matmul_weight_layouts[self.get_weight_key(weight)] = layout
        self._choose_layouts(lookups)

    def get_compute_layout(self, op: MatmulOp) -> BatchAxisLayout:
        """Returns the layout chosen for a contraction; empty if it has no batch dimension."""
        return self._layouts.get(op.result, {})

    def get_array_layout(self, array: GraphArray, op: MatmulOp) -> BatchAxisLayout:
        """Returns the layout of an operand or result of ``op`` while ``op`` runs."""
        return self._restrict_layout(array, op, self.get_compute_layout(op))

    def get_region_layout(self, array: GraphArray) -> BatchAxisLayout | None:
        """Returns the layout that an activation keeps inside a region; None outside of regions."""
        groups = self.dim_groups.get_groups(array)
        regions = (self._regions[group] for group in groups if group in self._regions)
        return next((layout for layout in regions if self._can_stay_in_layout(array, layout)), None)

    def find_stationary_weights(self) -> dict[GraphArray, BatchAxisLayout]:
        """Returns the weights that are used without being gathered, with their compute layouts."""
        stationary: dict[GraphArray, BatchAxisLayout] = {}
        # For a tied embedding table the matmul takes priority, because a lookup works with any
        # layout.
        for op in sorted(self.contractions, key=lambda x: x.kind == "lookup"):
            for array in filter(self.placement.is_weight_like, op.arrays):
                if (layout := self.get_array_layout(array, op)) and not self.get_expert_axes(op):
                    weights = self.placement.find_matching_weights(array)
                    stationary = dict.fromkeys(weights, layout) | stationary
        return stationary

    def get_expert_axes(self, op: MatmulOp) -> BatchAxisLayout:
        """Returns the axes over which the experts of ``op`` stay sharded, whatever that costs."""
        placement = self.placement
        if op.kind != "dot" or not self.expert_groups or (op.ragged and not is_grouped_dot(op)):
            return {}
        return {
            axis: group
            for kernel in filter(placement.is_weight_like, op.arrays)
            for axis, group in placement.get_default_layout(kernel).items()
            if group in self.expert_groups and (op.ragged or (axis == EXPERT and kernel.dims[2:]))
        }

    def get_expert_copies(self, op: MatmulOp) -> ExpertCopies | None:
        """Returns the copies of the experts that ``op`` needs (see ``expert_copies``), or None."""
        return self._find_expert_copies(op, self.get_compute_layout(op))

    def has_hoisted_weights(self, op: MatmulOp) -> bool:
        """Checks whether the weights of ``op`` are resharded once, before an enclosing scan."""
        return op.result in self._hoisted_iterations

    def get_weight_key(self, weight: GraphArray) -> frozenset[DimId]:
        """Returns a key that is equal for a weight, its transposes and its gradient."""
        return frozenset(self.dim_groups.get_groups(weight))

    def count_sent_bytes(self, op: MatmulOp) -> float:
        """Returns the bytes that a device sends per step for ``op`` and its backward pass."""
        resharded = [array for array in op.arrays if self.get_region_layout(array) is None]
        return self._count_bytes(op, self.get_compute_layout(op), resharded)

    def find_hoisted_weights(self, loop: ScanOp) -> list[GraphArray]:
        """Returns the loop-invariant weights and their gradients to reshard outside of a scan.

        The list is empty if the scan is short, runs over stacked sharded weights, has no sharded
        weights, or would need too much memory for the gathered weights.
        """
        placement = self.placement

        def is_sharded_weight(array: GraphArray) -> bool:
            if placement.is_seq_sharded_weight(array):
                return True
            return placement.is_weight_like(array) and bool(placement.get_default_layout(array))

        if loop.length < MIN_HOISTED_ITERATIONS or any(map(is_sharded_weight, loop.stacked)):
            return []
        weights = list(filter(placement.is_weight_like, (*loop.operands, *loop.results)))
        if not any(map(is_sharded_weight, weights)):
            return []
        # The largest weight does not count: FSDP needs memory for one gathered weight anyway, such
        # as the output head of a chunked loss.
        largest = self.get_weight_key(max(weights, key=lambda x: placement.shard_bytes(x, {})))
        extra_bytes = sum(
            placement.shard_bytes(x, {}) for x in weights if self.get_weight_key(x) != largest
        )
        return weights if extra_bytes <= _MAX_LOOP_BYTES else []

    def _find_hoisted_contractions(
        self, scope: GraphScope, iterations: int = 1
    ) -> Iterator[tuple[GraphArray, int]]:
        """Yields ``(result, total iterations)`` for contractions in scans with hoisted weights."""
        if iterations > 1:
            yield from ((op.result, iterations) for op in scope.matmuls.values())
        for (index, _, _), inner in scope.inner.items():
            loop = scope.loops.get(index)
            if loop is not None and (iterations > 1 or self.find_hoisted_weights(loop)):
                yield from self._find_hoisted_contractions(inner, iterations * loop.length)
            else:
                yield from self._find_hoisted_contractions(inner, iterations)

    # The search

    def _choose_layouts(self, ops: Sequence[MatmulOp]) -> None:
        """Picks the cheapest layout for each contraction, then forms regions where cheaper."""
        ops_by_group: dict[DimId, list[MatmulOp]] = collections.defaultdict(list)
        for op in ops:
            self._layouts[op.result] = min(
                self._options[op.result],
                key=lambda layout: self._compute_cost(op, layout, op.arrays),
                default={},
            )
        for op in self.contractions:
            activations = filter(self.dim_groups.has_batch_dim, op.arrays)
            for group in {
                group for array in activations for group in self.dim_groups.get_groups(array)
            }:
                ops_by_group[group].append(op)
        # A region consists of all contractions whose activations have one dimension group. Small
        # regions are tried first, because they cost least.
        eligible = {op.result for op in ops}
        in_regions: set[GraphArray] = set()
        for group, region_ops in sorted(
            ops_by_group.items(), key=lambda pair: (len(pair[1]), pair[0])
        ):
            results = {op.result for op in region_ops}
            is_available = results <= eligible and not results & in_regions
            if is_available and (layout := self._choose_region_layout(group, region_ops)):
                self._regions[group] = layout
                self._layouts |= dict.fromkeys(results, layout)
                in_regions |= results

    def _choose_region_layout(
        self, group: DimId, ops: Sequence[MatmulOp]
    ) -> BatchAxisLayout | None:
        """Returns the best common layout for ``ops``, or None if separate layouts are as cheap.

        Activations that have the dimension group ``group`` stay in the common layout, so resharding
        them costs nothing.
        """

        def stays_in_region(array: GraphArray, layout: BatchAxisLayout) -> bool:
            has_group = group in self.dim_groups.get_groups(array)
            return has_group and self._can_stay_in_layout(array, layout)

        def region_cost(layout: BatchAxisLayout) -> float:
            return sum(
                self._compute_cost(
                    x, layout, [array for array in x.arrays if not stays_in_region(array, layout)]
                )
                for x in ops
            )

        def is_possible(layout: BatchAxisLayout) -> bool:
            # Some arrays cannot take the layout: the inputs arrive sharded by batch, and a sort or
            # a slice may need the dimension unsharded.
            fixed = [*self.placement.graph.scope.arguments]
            fixed += (
                x.array
                for x in self.dim_groups.collectives
                if not x.is_sum
                and self.dim_groups.group_by_dim[x.dim] in self._get_non_batch_groups(layout)
            )
            return not any(stays_in_region(array, layout) for array in fixed)

        first, *others = (self._options[op.result] for op in ops)
        options = [
            x
            for x in first
            if self._get_non_batch_groups(x) and all(x in other for other in others)
        ]
        if not options:
            return None
        separate_cost = sum(
            self._compute_cost(x, self.get_compute_layout(x), x.arrays) for x in ops
        )
        cheaper = (
            layout
            for layout in options
            if region_cost(layout) < separate_cost and is_possible(layout)
        )
        return min(cheaper, key=region_cost, default=None)

    def _list_layouts(self, op: MatmulOp) -> list[BatchAxisLayout]:
        """Lists the valid compute layouts of a contraction, batch-sharded layouts first."""
        placement = self.placement
        counts = collections.Counter(
            group for x in op.arrays for group in set(self.dim_groups.get_groups(x))
        )
        batch_groups = [group for group in counts if group in self.dim_groups.batch]
        # A matmul can be partitioned along a group that at least two of its arrays have. A lookup
        # can also be partitioned along the rows of its table.
        other_groups = [
            group
            for group in counts
            if group not in batch_groups
            and group not in self._unsplittable
            and (counts[group] > 1 or op.kind == "lookup")
            and all(self.dim_groups.get_groups(array).count(group) < 2 for array in op.arrays)
        ]
        # Either all batch axes shard the batch, or the FSDP axes among them shard another group.
        options = [dict.fromkeys(placement.batch_axes, group) for group in batch_groups]
        if is_grouped_dot(op):
            other_groups = []
        elif expert_axes := self.get_expert_axes(op):
            options, other_groups = [layout | expert_axes for layout in options], []
        stationary_layouts = [dict.fromkeys(placement.fsdp_axes, group) for group in other_groups]
        options += [options[0] | layout for layout in stationary_layouts if layout]
        if op.kind == "lookup":
            # A lookup has no FLOPs, so replicating it along an axis can be cheaper than reducing
            # the table's gradient over that axis.
            options += stationary_layouts
        if op.kind == "lookup" or op.unshardable_dims:
            options += [dict.fromkeys(placement.batch_axes, group) for group in other_groups]
        unshardable = {self.dim_groups.group_by_dim[dim] for dim in op.unshardable_dims}
        return [
            layout
            for layout in options
            if unshardable.isdisjoint(layout.values())
            and all(layout.get(axis) in batch_groups for axis in self.costs.worker_axes)
            and (
                all(placement.is_divisible(layout, array) for array in op.arrays)
                or self._find_expert_copies(op, layout)
            )
        ]

    def _find_expert_copies(self, op: MatmulOp, layout: BatchAxisLayout) -> ExpertCopies | None:
        return find_expert_copies(self.placement, op, layout, self.expert_groups)

    def _restrict_layout(
        self, array: GraphArray, op: MatmulOp, layout: BatchAxisLayout
    ) -> BatchAxisLayout:
        """Returns the entries of a contraction's layout that shard ``array``."""
        array_layout = self.placement.restrict_layout(layout, array)
        if op.kind == "lookup" and array is op.operands.get(0, op.result):
            # An index may refer to any row, so the table is not sharded like the indices, even if
            # they share a dimension group, as in x[order].
            index_groups = self.dim_groups.get_groups(op.operands[1])
            return {
                axis: group for axis, group in array_layout.items() if group not in index_groups
            }
        if op.ragged and self.placement.is_weight_like(array):
            return array_layout | self.get_expert_axes(op)
        return array_layout

    def _get_non_batch_groups(self, layout: BatchAxisLayout) -> set[DimId]:
        """Returns the dimension groups that a layout shards, other than the batch."""
        return set(layout.values()) - self.dim_groups.batch

    def _can_stay_in_layout(self, array: GraphArray, layout: BatchAxisLayout) -> bool:
        """Checks whether ``array`` is an activation with every non-batch group of ``layout``."""
        return self.dim_groups.has_batch_dim(array) and self._get_non_batch_groups(layout) <= {
            *self.dim_groups.get_groups(array)
        }

    def _compute_cost(
        self, op: MatmulOp, layout: BatchAxisLayout, resharded: Iterable[GraphArray]
    ) -> float:
        is_batch_sharded = layout and not self._get_non_batch_groups(layout)
        num_bytes = self._count_bytes(op, layout, resharded)
        return num_bytes * (BATCH_SHARDING_DISCOUNT if is_batch_sharded else 1)

    def _count_bytes(
        self, op: MatmulOp, layout: BatchAxisLayout, resharded: Iterable[GraphArray]
    ) -> float:
        """Returns the bytes sent to bring the ``resharded`` arrays of ``op`` into ``layout``."""
        total, axes = 0.0, tuple(layout.items())
        for array in resharded:
            # Cached, because every candidate region evaluates its contractions again.
            if (key := (array, op.result, axes)) not in self._bytes_cache:
                self._bytes_cache[key] = self._count_array_bytes(array, op, layout)
            total += self._bytes_cache[key]
        return total

    def _count_array_bytes(self, array: GraphArray, op: MatmulOp, layout: BatchAxisLayout) -> float:
        array_layout = self._restrict_layout(array, op, layout)
        copies = self.placement.is_weight_like(array) and self._find_expert_copies(op, layout)
        num_copies = copies.num_copies if copies else 1
        # Copies cannot be stored, so they are sent even if the weight's spec is still open.
        costs = self.costs
        if num_copies > 1:
            costs = dataclasses.replace(costs, can_place_weights=False)
        forward_bytes, backward_bytes = costs.compute_bytes(array, array_layout, layout)
        # A scan does not save gathered arrays, so its backward pass gathers them again.
        num_reshards = op.repeats * (2 if op.repeats > 1 else 1)
        num_reductions = op.repeats
        if num_copies > 1:
            return num_copies * (num_reshards * forward_bytes + num_reductions * backward_bytes)
        if self.placement.is_weight_like(array):
            if iterations := self._hoisted_iterations.get(op.result):
                num_reshards = num_reductions = op.repeats // iterations
            # XLA adds the two gradients of a tied embedding table before reducing them across
            # devices, so the lookup's reduction is free.
            is_tied = self._matmul_weight_layouts.get(self.get_weight_key(array)) == array_layout
            if op.kind == "lookup" and is_tied and not self.costs.on_cpus:
                num_reductions = 0
        return num_reshards * forward_bytes + num_reductions * backward_bytes
