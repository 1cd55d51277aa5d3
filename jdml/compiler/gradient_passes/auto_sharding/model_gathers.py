"""Finds the operations that are cheaper to run on arrays gathered over the model axes.

Tensor parallelism normally keeps a dimension group sharded everywhere, and XLA adds the
collectives. It sends too much in three cases:

- A split or concatenation with only one sharded side, as for the fused gates of a recurrent cell.
  XLA would move the parts between devices, and then gather them too.
- The gradient of a router's input, ``[tokens, experts] @ [experts, width]``. Its operands are
  small, but XLA would all-reduce its result, which is as large as the layer's output.
- A kernel whose inputs and outputs are in the same group, as in ``x + x @ kernel``. XLA would
  gather an activation for the matmul, and then once more for the kernel's gradient.

``activations`` turns the result into sharding constraints.
"""

import functools
from collections.abc import Mapping, Sequence

from jdml.compiler.analysis.graph import DimId, GraphArray, GraphNode, MatmulOp
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.tracing.dim_links import get_aligned_dims

GatheredGroups = Mapping[GraphArray, DimId]
"""Array → its dimension group that no model axis may shard during an operation."""


class ModelGathers:
    """The arrays to gather over the model axes, for each operation of a graph."""

    def __init__(self, partitioning: ContractionPartitioning) -> None:
        self._placement = partitioning.placement
        self._dim_groups = partitioning.dim_groups
        self._expert_groups = partitioning.expert_groups

    def for_split(self, full: GraphArray, parts: Sequence[GraphArray]) -> GatheredGroups:
        """Returns all arrays of a split or concatenation of which only one side is sharded."""
        placement = self._placement
        # A slice has one part, and a pad has a scalar too. Their full array may be far larger.
        if len(parts) < 2 or not all(map(self._dim_groups.has_batch_dim, (full, *parts))):
            return {}
        dim = next((i for i, size in enumerate(full.shape) if size != parts[0].shape[i]), 0)
        groups = {array: self._dim_groups.get_groups(array)[dim] for array in (full, *parts)}
        if not any(map(placement.get_model_axes, groups.values())):
            return {}
        are_parts_replicated = all(placement.is_replicated_over_model(groups[x]) for x in parts)
        if are_parts_replicated or placement.is_replicated_over_model(groups[full]):
            return groups
        return {}

    def for_contraction(self, op: MatmulOp) -> GatheredGroups:
        """Returns the operands to gather for a matmul that sums over a sharded group."""
        placement = self._placement
        if not placement.model_axes or op.result not in self._dots:
            return {}
        left, right = op.operands.values()
        (left_summed, right_summed), _ = self._dots[op.result].params["dimension_numbers"]
        if len(left_summed) != 1:
            return {}
        summed_dims = left.dims[left_summed[0]], right.dims[right_summed[0]]
        group = self._dim_groups.group_by_dim[summed_dims[0]]
        if not placement.get_model_axes(group):
            return {}
        if group in self._expert_groups and left.size + right.size < op.result.size:
            return {left: group, right: group}
        for kernel, activation in ((left, right), (right, left)):
            if self._dim_groups.get_groups(kernel).count(group) != 2:
                continue
            sharded_dims = self._sharded_kernel_dims.intersection(kernel.dims)
            # With the kernel's other dim sharded, each device needs all terms of the sum.
            if sharded_dims and sharded_dims.isdisjoint(summed_dims):
                return {activation: group}
        return {}

    @functools.cached_property
    def _sharded_kernel_dims(self) -> set[DimId]:
        """The dims that model axes shard in the weights, and in their casts and transposes."""
        sharded = set(self._placement.model_sharded_dims)
        for node in self._placement.graph.nodes:
            if node.name in ("convert_element_type", "link", "transpose"):
                source, target = node.operands[0].dims, node.results[0].dims
                if node.name == "transpose":
                    source = tuple(source[i] for i in get_aligned_dims(node.equations[-1]).values())
                sharded.update(
                    new for old, new in zip(source, target, strict=False) if old in sharded
                )
        return sharded

    @functools.cached_property
    def _dots(self) -> dict[GraphArray, GraphNode]:
        """The plain matmuls, keyed by their results."""
        nodes = self._placement.graph.nodes
        return {node.results[0]: node for node in nodes if node.name == "dot_general"}
