"""Sharding constraints for sequence parallelism, where ``model`` also shards the residual stream.

``residual_stream`` chooses a token dim for the arrays that tensor parallelism would replicate. This
module extends their chains of constraints, so that they are sharded along it between matmuls::

    sharded, gathered = P("fsdp", "model", None), P("fsdp", None, None)
    h = constrain(constrain(x, sharded), gathered) @ up       # an all-gather
    y = constrain(constrain(h @ down, gathered), sharded)     # a reduce-scatter

Together these send as much as the all-reduce that they replace, except on CPUs, which have no
reduce-scatter. Every matmul keeps the layout that it has without sequence parallelism. An array
whose dim is not divisible keeps its constraints.
"""

import math
from collections.abc import Iterable

from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import GraphArray, GraphNode
from jdml.compiler.gradient_passes.auto_sharding.activations import ArrayConstraints
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.residual_stream import ResidualStreams
from jdml.sharding.mesh import SEQ
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import entry_to_axes

MODEL = "model"
"""The mesh axis of tensor parallelism."""


class SequenceParallelism:
    """Adds ``model`` to the constraints on the residual streams of a graph."""

    def __init__(self, placement: ArrayPlacement) -> None:
        self._placement = placement
        self.streams = ResidualStreams(
            placement.graph,
            self._is_model_sharded,
            placement.sizes.get(MODEL, 1),
            placement.num_batch_shards,
            placement.sizes[SEQ] if placement.positions else 1,
        )

    def for_reshape(
        self, operand: GraphArray, result: GraphArray, constraints: ArrayConstraints
    ) -> ArrayConstraints:
        """Gathers the stream around a reshape that would move its tokens between devices.

        XLA would otherwise shard a leading factor of the sequence, such as a loop's chunks.
        """
        if self._count_outer_blocks(operand) == self._count_outer_blocks(result):
            return constraints
        return self.gather((operand, result), constraints)

    def for_add(self, node: GraphNode) -> ArrayConstraints:
        """Gathers position embeddings that FSDP shards, before they are added to the stream.

        XLA would do the same, but with a warning about an involuntary full rematerialization.
        """
        placement = self._placement
        if self.streams.find_sharded_dim(node.results[0]) is None:
            return {}
        return {
            x: [P(*(None if entry is P.UNCONSTRAINED else entry for entry in spec))]
            for x in filter(placement.graph.is_weight, node.operands)
            if any(map(self.streams.is_token_dim, x.dims))
            and placement.is_weight_like(x)
            and placement.get_default_layout(x)
            and (spec := placement.make_spec(x, {}))
        }

    def gather(
        self, arrays: Iterable[GraphArray], constraints: ArrayConstraints
    ) -> ArrayConstraints:
        """Extends an operation's constraints to gather its operands and to scatter its results."""
        placement, extended = self._placement, dict(constraints)
        for array in arrays:
            if (dim := self.streams.find_sharded_dim(array)) is None:
                continue
            if (default := self._make_default_spec(array)) is None:
                continue
            chain = [_append_axes(spec, dim) for spec in constraints.get(array) or [default]]
            sharded = _append_axes(chain[0], dim, MODEL)
            if array.shape[dim] % placement.count_shards(entry_to_axes(sharded[dim])) == 0:
                extended[array] = [sharded, *chain]
        return extended

    def _make_default_spec(self, array: GraphArray) -> P | None:
        """Returns an activation's spec without sequence parallelism."""
        placement, positions = self._placement, self._placement.positions
        spec = placement.make_spec(array, placement.get_default_layout(array))
        dim = positions.find_sharded_dim(array) if positions else None
        return spec if spec is None or dim is None else _append_axes(spec, dim, SEQ)

    def _count_outer_blocks(self, array: GraphArray) -> int | None:
        dim = self.streams.find_sharded_dim(array)
        return None if dim is None else math.prod(array.shape[:dim])

    def _is_model_sharded(self, array: GraphArray) -> bool:
        groups = self._placement.dim_groups.get_groups(array)
        return any(MODEL in self._placement.get_model_axes(group) for group in groups)


def _append_axes(spec: P, dim: int, *axes: str) -> P:
    """Appends axes to ``spec[dim]``. Even without any, the dim is no longer unconstrained."""
    return P(*spec[:dim], axes_to_entry((*entry_to_axes(spec[dim]), *axes)), *spec[dim + 1 :])
