"""The constraints of a step whose positions are split over the axis ``seq``.

They are those of ``activations``, with the axis added to each array's dim of positions. Weights
are replicated along it, and attention's kernel exchanges its arrays itself (``kernel_exchange``).
"""

import math
from collections.abc import Iterable
from typing import Any

from jax.sharding import PartitionSpec as P

from jdml.sharding.auto.activations import ActivationConstraints, ArrayConstraints
from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.auto.sequence_dims import SEQ, SequenceDims
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.kernel_exchange import is_sequence_sharded
from jdml.sharding.rules import axes_to_entry
from jdml.tracing.graph import GraphArray, GraphScope, MatmulOp, ScanOp, SliceOp


class SequenceConstraints(ActivationConstraints):
    """The constraints around the contractions, cuts, loops and reshapes of a graph."""

    positions_axis = SEQ

    def __init__(self, partitioning: ContractionPartitioning, positions: SequenceDims) -> None:
        super().__init__(partitioning)
        self._sequence_dims = positions

    def for_contraction(self, contraction: MatmulOp) -> ArrayConstraints:
        arrays: Iterable[GraphArray] = contraction.arrays
        if contraction.result in self._sequence_dims.kernels:
            arrays = filter(is_sequence_sharded, arrays)
        return self._add_seq_constraints(super().for_contraction(contraction), arrays, contraction)

    def get_kernel_spec(self, contraction: MatmulOp) -> P:
        # Only a placed kernel can exchange positions, so it is placed even without its samples.
        first = contraction.operands[0]
        spec = super().get_kernel_spec(contraction) or self.placement.make_spec(first, {})
        return spec or _make_unconstrained_spec(first)

    def for_slice(self, slice_op: SliceOp) -> ArrayConstraints:
        """A batch of T + 1 tokens stays whole until it is shifted; XLA would split it unevenly."""
        constraints = super().for_slice(slice_op)
        constraints = self._add_seq_constraints(constraints, list(constraints))
        for array in (x for x in slice_op.operands if x in self.placement.graph.batch):
            if (
                dims := self._sequence_dims.find_dims(array)
            ) and not self._sequence_dims.find_divisible_dims(array):
                constraints[array] = [
                    _replace_entry(_make_unconstrained_spec(array), dims[0], None)
                ]
        return constraints

    def for_loop(self, loop: ScanOp, body: GraphScope) -> ArrayConstraints:
        """A scan over positions gets them whole, or XLA would gather them in every iteration."""
        # A weight may share its classes with activations, as a table of positions does.
        of_weights = super().for_loop(loop, body)
        constraints = self._add_seq_constraints(of_weights, list(of_weights))
        for array in loop.stacked:
            if (dim := self._sequence_dims.find_sharded_dim(array)) is not None:
                spec = self._add_seq_axis(array, _make_unconstrained_spec(array), dim)
                constraints[array] = [P(None, *spec[1:])]
        return constraints

    def for_reshape(self, operand: GraphArray, result: GraphArray) -> ArrayConstraints:
        """If a reshape moves positions to other devices, the axis splits the last dim meanwhile.

        That takes two all-to-alls. For ``logits.reshape(-1, vocabulary)`` with several samples on
        a device, XLA would gather all logits instead.
        """
        graph, marked = self.placement.graph, self._sequence_dims.find_dims
        if self._count_outer_blocks(operand) == self._count_outer_blocks(result):
            return {}
        # Labels have no such dim, but are small. Their split must not spread back into the batch.
        if marked(operand) == [1] and len(operand.dims) == 2 and len(result.dims) == 1:
            rows = self.placement.make_spec(operand, self.placement.get_default_layout(operand))
            return {operand: [_replace_entry(rows, 1, None)]} if rows else {}
        if operand.shape[-1:] != result.shape[-1:]:
            return {}
        constraints = {}
        for array in (operand, result):
            last = len(array.dims) - 1
            resting = self.placement.make_spec(array, self.placement.get_default_layout(array))
            if resting is None or last in marked(array) or not graph.depends_on_batch(array):
                return {}
            moving = self._add_seq_axis(array, resting, last)
            if moving == resting:  # the axis does not divide the last dim
                return {}
            dim = self._sequence_dims.find_sharded_dim(array)
            before = [] if dim is None else [self._add_seq_axis(array, resting, dim)]
            constraints[array] = [*before, moving]
        return constraints

    def _count_outer_blocks(self, array: GraphArray) -> int | None:
        """Into how many runs the flattened array is cut before the axis splits each of them."""
        if not (dims := self._sequence_dims.find_dims(array)):
            return None
        axes = self.placement.get_default_axes(self.dim_groups.get_groups(array)[dims[0]])
        return math.prod(array.shape[: dims[0]]) * self.placement.count_shards(axes)

    def _add_seq_constraints(
        self,
        constraints: ArrayConstraints,
        arrays: Iterable[GraphArray],
        product: MatmulOp | None = None,
    ) -> ArrayConstraints:
        added = {}
        for array in arrays:
            dim = self._sequence_dims.find_sharded_dim(array, product)
            if dim is not None and not self.placement.is_constrained(array):
                specs = constraints.get(array) or [_make_unconstrained_spec(array)]
                added[array] = [self._add_seq_axis(array, spec, dim) for spec in specs]
        return constraints | added

    def _add_seq_axis(self, array: GraphArray, spec: P, dim: int) -> P:
        """The spec with the axis after the others on this dim, if they divide it together."""
        others = entry_to_axes(spec[dim])
        if spec[dim] is P.UNCONSTRAINED:
            others = self.placement.get_default_axes(self.dim_groups.get_groups(array)[dim])
        axes = (*others, SEQ)
        is_divisible = array.shape[dim] % self.placement.count_shards(axes) == 0
        return _replace_entry(spec, dim, axes_to_entry(axes)) if is_divisible else spec


def _make_unconstrained_spec(array: GraphArray) -> P:
    return P(*[P.UNCONSTRAINED] * len(array.dims))


def _replace_entry(spec: P, dim: int, entry: Any) -> P:
    return P(*spec[:dim], entry, *spec[dim + 1 :])
