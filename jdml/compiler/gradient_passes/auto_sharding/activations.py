"""Decides which sharding constraints to put around each operation of a training step.

XLA is only given the shardings of the weights and the batch. Under FSDP both are sharded over the
same mesh axis, so the operands of every matmul conflict. XLA often resolves the conflict by
resharding activations that are many times larger than the weights. The constraints computed here
force the collectives that ``partitioning`` has chosen; ``insert`` adds them to the jaxpr.

For example, if ``fsdp`` should shard the batch dimension, ``y = x @ kernel`` becomes::

    y = constrain(constrain(x, P("fsdp", None)) @ kernel, P("fsdp", None))

so XLA has to all-gather the kernel. If an embedding table should stay sharded by columns, ``rows =
table[ids]`` becomes::

    rows = constrain(table, P(None, "fsdp"))[constrain(constrain(ids, P("fsdp")), P(None))]
    rows = constrain(constrain(rows, P(None, "fsdp")), P("fsdp", None))
"""

import functools
import math
from collections.abc import Sequence

from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import (
    DataflowGraph,
    DimId,
    GraphArray,
    GraphNode,
    GraphScope,
    MatmulOp,
    ScanOp,
    SliceOp,
)
from jdml.compiler.gradient_passes.auto_sharding.model_gathers import ModelGathers
from jdml.compiler.gradient_passes.auto_sharding.own_rows import find_lookups_of_own_rows
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.compiler.gradient_passes.auto_sharding.placement import BatchAxisLayout
from jdml.sharding.constrain import remove_spec_axes

_CONTRACTIONS_PER_CONSTRAINT = 4
"""A model counts as annotated if it has at least one constraint per this many matmuls."""

_TABLE_BYTES_PER_ENTRY_BYTE = 4
"""Below this ratio, gathering a histogram's entries saves too little to repeat the counting."""

ArrayConstraints = dict[GraphArray, list[P]]
"""A chain of specs for each array of an operation.

The last spec applies during the operation. An operand is constrained to the specs in order, and a
result in reverse order.
"""


class ActivationConstraints:
    """The sharding constraints for the contractions, slices and scans of a graph."""

    exchanging_nodes: Sequence[GraphNode] = ()
    """The operations for :meth:`for_exchange`; set by a subclass."""

    def __init__(self, partitioning: ContractionPartitioning) -> None:
        self.partitioning = partitioning
        self.placement = partitioning.placement
        self.dim_groups = partitioning.dim_groups
        self._model_gathers = ModelGathers(partitioning)
        self._own_rows = find_lookups_of_own_rows(self.placement.graph)

    def for_argument(self, array: GraphArray) -> list[P]:
        """Returns the constraint that shards an array of the batch, evenly or not."""
        return self._make_specs(array, self.placement.get_default_layout(array))

    def for_contraction(self, contraction: MatmulOp) -> ArrayConstraints:
        """Returns the constraints on the operands and the result of a contraction."""
        constraints = self._reshard_over_batch_axes(contraction)
        if self.placement.batch_axes and self._is_left_to_xla(contraction):
            return constraints  # Without a layout, a spec could gather the batch too.
        for array, group in self._model_gathers.for_contraction(contraction).items():
            compute_layout = self.partitioning.get_array_layout(array, contraction)
            specs = constraints.get(array) or self._make_specs(array, compute_layout)
            constraints[array] = self._append_model_gather(specs, group)
        return constraints

    def _reshard_over_batch_axes(self, contraction: MatmulOp) -> ArrayConstraints:
        """Returns the constraints that bring a contraction's arrays into their compute layouts.

        Activations are resharded between their default and compute layouts. Weights are only
        constrained where XLA would not choose the compute layout by itself.
        """
        if self._is_left_to_xla(contraction):
            return {}
        constraints = {}
        for array in contraction.arrays:
            compute_layout = self.partitioning.get_array_layout(array, contraction)
            if self.dim_groups.has_batch_dim(array):
                default_layout = self.get_default_layout(array)
                layouts = self.placement.list_reshard_steps(array, default_layout, compute_layout)
                if self.partitioning.get_expert_copies(contraction):
                    layouts = [default_layout]  # `expert_copies` adds the others.
                elif self._is_small_batch and contraction.kind != "lookup":
                    layouts = [compute_layout]
                elif self._is_reduce_scattered(array, contraction):
                    layouts = [default_layout]
                constraints[array] = self._make_specs(array, *layouts)
            elif self.partitioning.has_hoisted_weights(contraction):
                constraints[array] = self._make_specs(array, compute_layout)
            elif contraction.kind == "lookup" or (
                compute_layout and not self._is_partly_gathered(array, contraction)
            ):
                constraints[array] = self._make_weight_specs(array, compute_layout)
        return constraints

    def get_kernel_spec(self, contraction: MatmulOp) -> P | None:
        """Returns the spec for a ``call_kernel`` equation: the default spec of its first operand.

        Returns None if the analysis has lost track of the batch dimension, because the compiler may
        still be able to propagate its sharding.
        """
        first = contraction.operands[0]
        if self.placement.batch_axes and not self.dim_groups.has_batch_dim(first):
            return None
        return self.placement.make_spec(first, self.get_default_layout(first))

    def get_positions_axis(self, contraction: MatmulOp) -> str | None:
        """Returns the mesh axis that shards the sequence of an attention kernel, if any."""
        return None

    def for_slice(self, slice_op: SliceOp) -> ArrayConstraints:
        """Returns constraints that stop tensor parallelism from leaking through a slice or split.

        If the full array is sharded over a model axis, XLA shards its slices too, and everything
        that they are added to. For example, the scales of a conditioned layer would shard the width
        of the residual stream. A slice that lacks one of the full array's sharded dimension groups
        is therefore pinned to its default layout.
        """
        *slices, full = sorted(
            (*slice_op.operands, *slice_op.results), key=lambda array: array.size
        )
        if gathered := self._model_gathers.for_split(full, slices):
            constraints = {}
            for array, group in gathered.items():
                specs = self._make_specs(array, self.get_default_layout(array))
                constraints[array] = self._append_model_gather(specs, group)
            return constraints
        sharded_groups = set(
            filter(self.placement.get_model_axes, self.dim_groups.get_groups(full))
        )
        slices = [
            x
            for x in slices
            if self.dim_groups.has_batch_dim(x)
            and sharded_groups - {*self.dim_groups.get_groups(x)}
        ]
        return {array: self._make_specs(array, self.get_default_layout(array)) for array in slices}

    def for_reshape(self, operand: GraphArray, result: GraphArray) -> ArrayConstraints:
        """Pins a vector per example that is reshaped into a few rows, as for a layer's scales.

        XLA would otherwise shard the rows over a part of the axis that shards the vector's bias.
        """
        num_shards = self.placement.num_batch_shards
        vector, rows = sorted((operand, result), key=lambda array: len(array.shape))
        is_split = len(vector.shape) == 2 < len(rows.shape) and rows.shape[0] == vector.shape[0]
        if not is_split or not self.dim_groups.has_batch_dim(rows):
            return {}
        if math.gcd(rows.shape[1], num_shards) in (1, num_shards):
            return {}
        get_layout = self.placement.get_default_layout
        return {array: self._make_specs(array, get_layout(array)) for array in (vector, rows)}

    def for_histogram(self, node: GraphNode) -> ArrayConstraints:
        """Gathers the few entries that a ``scatter-add`` counts, as for a confusion matrix.

        XLA would otherwise count on each device, and all-reduce the whole table.
        """
        table, *entries = node.operands
        has_batch_dim = self.dim_groups.has_batch_dim
        if has_batch_dim(table) or self.placement.is_weight_like(table):
            return {}
        if _TABLE_BYTES_PER_ENTRY_BYTE * sum(x.num_bytes for x in entries) > table.num_bytes:
            return {}
        return {
            array: self._make_specs(array, self.get_default_layout(array), {})
            for array in filter(has_batch_dim, entries)
        }

    def for_loop(self, loop: ScanOp, body: GraphScope) -> ArrayConstraints:
        """Returns constraints that reshard a scan's loop-invariant weights once, outside of it."""
        partitioning = self.partitioning
        compute_layouts = {
            partitioning.get_weight_key(array): partitioning.get_array_layout(array, op)
            for op in (x for scope in body.walk() for x in scope.matmuls.values())
            for array in filter(self.placement.is_weight_like, op.arrays)
        }
        # A weight that is reshaped inside the loop has another key than its matmul's operand.
        expert_axes = {
            pair
            for scope in body.walk()
            for op in scope.matmuls.values()
            for pair in partitioning.get_expert_axes(op).items()
        }
        constraints = {}
        for weight in partitioning.find_hoisted_weights(loop):
            stored = self.placement.get_default_layout(weight)
            kept = dict(pair for pair in stored.items() if pair in expert_axes)
            layout = compute_layouts.get(partitioning.get_weight_key(weight), kept)
            constraints[weight] = self._make_weight_specs(weight, layout)
        return constraints

    def for_exchange(self, node: GraphNode) -> ArrayConstraints:
        """Returns the constraints for an operation that reads other devices' positions."""
        return {}

    def get_default_layout(self, activation: GraphArray) -> BatchAxisLayout:
        """Returns the layout of an activation between contractions.

        The activation is sharded by batch, unless it is inside a *region*: a set of contractions
        that share one compute layout and leave their intermediate activations in it.
        """
        region_layout = self.partitioning.get_region_layout(activation)
        return region_layout or self.placement.get_default_layout(activation)

    def _append_model_gather(self, specs: list[P], group: DimId) -> list[P]:
        """Extends a chain of specs by an all-gather over the model axes that shard ``group``."""
        axes = frozenset(self.placement.get_model_axes(group))
        return [*specs, remove_spec_axes(specs[-1], axes)] if specs and axes else specs

    def _is_reduce_scattered(self, array: GraphArray, op: MatmulOp) -> bool:
        """Checks whether ``array`` is a partial sum to reduce-scatter into its default layout.

        Always False on CPUs, which have no reduce-scatter. Given such a constraint, the CPU
        compiler gathers the weight instead.
        """
        partitioning = self.partitioning
        if array is not op.result or op.kind == "lookup" or partitioning.costs.on_cpus:
            return False
        return partitioning.get_array_layout(array, op) != partitioning.get_compute_layout(op)

    def _is_partly_gathered(self, kernel: GraphArray, op: MatmulOp) -> bool:
        """Checks whether experts stay sharded over some axes, and are gathered over the others.

        A constraint would turn the reduce-scatter of their gradient into an all-reduce.
        """
        expert_axes = self.partitioning.get_expert_axes(op)
        return bool(expert_axes) and expert_axes != self.placement.get_default_layout(kernel)

    def _is_left_to_xla(self, op: MatmulOp) -> bool:
        if op.kind == "lookup":
            has_batch_dim = any(map(self.dim_groups.has_batch_dim, op.arrays))
            return not has_batch_dim or op.result in self._own_rows
        return not self.partitioning.get_compute_layout(op)

    @functools.cached_property
    def _is_small_batch(self) -> bool:
        """Whether all matmul weights stay sharded, so activations need not be sharded by batch."""
        return all(
            self.partitioning.get_array_layout(array, op)
            and not self.partitioning.get_expert_axes(op)
            for op in self.partitioning.contractions
            for array in filter(self.placement.is_weight_like, op.arrays)
            if op.kind != "lookup"
        )

    def _make_weight_specs(self, weight: GraphArray, layout: BatchAxisLayout) -> list[P]:
        """Returns the spec of ``layout``, after the steps to it if XLA cannot go there directly."""
        stored = self.placement.get_default_layout(weight)
        steps = self.placement.list_reshard_steps(weight, stored, layout)
        return self._make_specs(weight, *(steps if len(steps) > 2 else [layout]))

    def _make_specs(self, array: GraphArray, *layouts: BatchAxisLayout) -> list[P]:
        """Converts layouts to specs, dropping duplicates and layouts without a valid spec."""
        specs = (self.placement.make_spec(array, layout) for layout in layouts)
        return list(dict.fromkeys(spec for spec in specs if spec is not None))


def is_annotated(graph: DataflowGraph) -> bool:
    """Checks whether the model constrains its activations throughout, as ``Transformer`` does."""
    # The graph lists each constraint twice, for its operand and for its result.
    num_constraints = len(graph.constraints) // 2 + graph.num_shard_maps
    return num_constraints * _CONTRACTIONS_PER_CONSTRAINT >= len(graph.matmuls)
