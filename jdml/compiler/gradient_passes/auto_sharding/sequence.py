"""Sharding constraints for context parallelism, where the mesh axis ``seq`` shards the sequence.

This module extends the constraints of ``activations`` by adding ``seq`` to the sequence dimension
of each array. For a ``[batch, sequence, width]`` activation, the constraint shards dim 0 over
``fsdp`` as before, and now also dim 1 over ``seq``. A dim that ``seq`` does not divide keeps its
previous constraint.

If ``seq`` also shards a weight, these constraints make XLA gather it, as under FSDP. Attention
kernels need full sequences, and run the necessary all-to-alls themselves
(``jdml.sharding.operations.kernel_exchange``).
"""

import math
from collections.abc import Iterable
from typing import Any

from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import GraphArray, GraphScope, MatmulOp, ScanOp, SliceOp
from jdml.compiler.gradient_passes.auto_sharding.activations import (
    ActivationConstraints,
    ArrayConstraints,
)
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.compiler.gradient_passes.auto_sharding.sequence_dims import SequenceDims
from jdml.sharding.mesh import SEQ
from jdml.sharding.operations.kernel_exchange import is_sequence_sharded
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import entry_to_axes


class SequenceConstraints(ActivationConstraints):
    """Activation constraints that also shard sequence dimensions over ``seq``.

    Each ``for_*`` method returns, for the arrays of one operation, the chain of specs to apply.
    """

    def __init__(self, partitioning: ContractionPartitioning, sequence_dims: SequenceDims) -> None:
        super().__init__(partitioning)
        self._sequence_dims = sequence_dims

    def for_contraction(self, contraction: MatmulOp) -> ArrayConstraints:
        arrays: Iterable[GraphArray] = contraction.arrays
        if contraction.result in self._sequence_dims.kernels:
            arrays = filter(is_sequence_sharded, arrays)
        constraints = super().for_contraction(contraction)
        if contraction.kind == "lookup" and self._sequence_dims.is_sharded(contraction):
            # Gather the table even without a batch dim. XLA would build the entire sequence's
            # embeddings on every device instead.
            for table in filter(self.placement.is_seq_sharded_weight, contraction.arrays):
                constraints.setdefault(table, self._make_specs(table, {}))
        return self._add_seq_constraints(constraints, arrays, contraction)

    def get_kernel_spec(self, contraction: MatmulOp) -> P:
        # A kernel only runs its all-to-alls if it has been assigned mesh axes. So always return a
        # spec, even if the batch dimension is unknown.
        first = contraction.operands[0]
        spec = super().get_kernel_spec(contraction) or self.placement.make_spec(first, {})
        return spec or _make_unconstrained_spec(first)

    def get_positions_axis(self, contraction: MatmulOp) -> str | None:
        return SEQ

    def for_slice(self, slice_op: SliceOp) -> ArrayConstraints:
        """Returns a slice's constraints, keeping indivisible input sequences unsharded.

        XLA would otherwise shard a batch of T + 1 tokens unevenly before it is sliced into inputs
        and targets.
        """
        constraints = super().for_slice(slice_op)
        constraints = self._add_seq_constraints(constraints, list(constraints))
        for array in (x for x in slice_op.operands if x in self.placement.graph.batch):
            dims = self._sequence_dims.find_dims(array)
            if dims and not self._sequence_dims.find_shardable_dims(array):
                constraints[array] = [replace_entry(_make_unconstrained_spec(array), dims[0], None)]
        return constraints

    def for_loop(self, loop: ScanOp, body: GraphScope) -> ArrayConstraints:
        """Returns a scan's constraints, keeping the scanned dim of sequence inputs unsharded.

        In a scan over the sequence, XLA would otherwise gather the inputs in every iteration.
        """
        # A weight can have a sequence dimension too, as positional embeddings do.
        weight_constraints = super().for_loop(loop, body)
        constraints = self._add_seq_constraints(weight_constraints, list(weight_constraints))
        for array in loop.stacked:
            if (dim := self._sequence_dims.find_sharded_dim(array)) is not None:
                spec = self._add_seq_axis(array, _make_unconstrained_spec(array), dim)
                constraints[array] = [P(None, *spec[1:])]
        return constraints

    def for_reshape(self, operand: GraphArray, result: GraphArray) -> ArrayConstraints:
        """Returns constraints for a reshape that would move tokens between devices.

        During such a reshape ``seq`` shards the last dim instead, which costs two all-to-alls.
        Without this, XLA would gather all logits for ``logits.reshape(-1, vocabulary)`` when a
        device holds several examples.
        """
        graph, find_seq_dims = self.placement.graph, self._sequence_dims.find_dims
        if self._count_outer_blocks(operand) == self._count_outer_blocks(result):
            return {}
        # Flattened [batch, sequence] labels have no feature dim to shard, but they are small.
        # Unshard their sequence, so that the result's sharding does not propagate back to the
        # batch.
        if find_seq_dims(operand) == [1] and len(operand.dims) == 2 and len(result.dims) == 1:
            label_spec = self.placement.make_spec(
                operand, self.placement.get_default_layout(operand)
            )
            return {operand: [replace_entry(label_spec, 1, None)]} if label_spec else {}
        if operand.shape[-1:] != result.shape[-1:]:
            return {}
        constraints = {}
        for array in (operand, result):
            last = len(array.dims) - 1
            default_spec = self.placement.make_spec(array, self.placement.get_default_layout(array))
            if (
                default_spec is None
                or last in find_seq_dims(array)
                or not graph.depends_on_batch(array)
            ):
                return {}
            reshape_spec = self._add_seq_axis(array, default_spec, last)
            if reshape_spec == default_spec:  # the axis does not divide the last dim
                return {}
            dim = self._sequence_dims.find_sharded_dim(array)
            before = [] if dim is None else [self._add_seq_axis(array, default_spec, dim)]
            constraints[array] = [*before, reshape_spec]
        return constraints

    def _count_outer_blocks(self, array: GraphArray) -> int | None:
        """Returns the number of contiguous blocks in the flattened array that ``seq`` each shards.

        A reshape that preserves this number moves no tokens between devices. Returns None if the
        array has no sequence dimension.
        """
        if not (dims := self._sequence_dims.find_dims(array)):
            return None
        axes = self.placement.get_default_axes(self.dim_groups.get_groups(array)[dims[0]])
        return math.prod(array.shape[: dims[0]]) * self.placement.count_shards(axes)

    def _add_seq_constraints(
        self,
        constraints: ArrayConstraints,
        arrays: Iterable[GraphArray],
        op: MatmulOp | None = None,
    ) -> ArrayConstraints:
        """Returns ``constraints`` with ``seq`` added to the sequence dim of each of ``arrays``."""
        added = {}
        for array in arrays:
            dim = self._sequence_dims.find_sharded_dim(array, op)
            if dim is not None and not self.placement.is_constrained(array):
                specs = constraints.get(array) or [_make_unconstrained_spec(array)]
                added[array] = [self._add_seq_axis(array, spec, dim) for spec in specs]
        return constraints | added

    def _add_seq_axis(self, array: GraphArray, spec: P, dim: int) -> P:
        """Appends ``seq`` to the axes of ``spec[dim]``, if the dim can have that many shards."""
        other_axes = entry_to_axes(spec[dim])
        if spec[dim] is P.UNCONSTRAINED:
            other_axes = self.placement.get_default_axes(self.dim_groups.get_groups(array)[dim])
        axes = (*other_axes, SEQ)
        if not self._can_shard(array.shape[dim], self.placement.count_shards(axes)):
            return spec
        return replace_entry(spec, dim, axes_to_entry(axes))

    def _can_shard(self, size: int, num_shards: int) -> bool:
        return size % num_shards == 0


def _make_unconstrained_spec(array: GraphArray) -> P:
    return P(*[P.UNCONSTRAINED] * len(array.dims))


def replace_entry(spec: P, dim: int, entry: Any) -> P:
    return P(*spec[:dim], entry, *spec[dim + 1 :])
