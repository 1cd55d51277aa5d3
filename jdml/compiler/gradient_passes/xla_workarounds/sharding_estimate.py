"""Predicts at trace time how XLA's sharding propagation will shard each array.

With Auto mesh axes, shardings are only known after compilation, but the XLA workarounds and the
gradient communication passes need them earlier. The prediction is a layout. For example, with the
batch sharded over ``"data"`` and ``w: P(None, "model")``, the layout of ``x @ w`` is
``(("data",), ("model",))``.

The estimate relies on the graph's dimension groups (``jdml.compiler.analysis.graph``). A dim about
which nothing is known, as after an unknown primitive, is predicted to be unsharded.
"""

import collections
import math
from collections.abc import Collection, Mapping, Sequence

from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.sharding.mesh import SEQ
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.tracing.dim_links import get_aligned_dims
from jdml.tracing.primitives import OpKind

Axes = tuple[str, ...]
AxesPerDim = tuple[Axes, ...]
"""A layout: the mesh axes that shard each dim of an array."""

_PartialLayout = Sequence[Axes | None]
"""A layout with None for each dim whose sharding is unknown."""


def without_axes(layout: AxesPerDim, removed: Axes) -> AxesPerDim:
    """Returns the layout with the ``removed`` axes dropped from every dim."""
    return tuple(tuple(axis for axis in axes if axis not in removed) for axes in layout)


class ShardingEstimate:
    """The layouts implied by the weight specs, the batch axes and the sharding constraints.

    Args:
      graph: The dataflow graph of the function.
      weight_specs: The spec of each of the graph's weights.
      sizes: The sizes of the mesh axes that can shard its arrays. Other axes in specs are ignored.
      batch_axes: The axes that shard the batch.
    """

    def __init__(
        self,
        graph: DataflowGraph,
        weight_specs: Sequence[P],
        sizes: Mapping[str, int],
        batch_axes: Sequence[str],
    ) -> None:
        self.graph = graph
        self.sizes = sizes
        self.dim_groups = graph.get_dim_groups()
        self.batch_axes = tuple(axis for axis in batch_axes if axis in sizes)
        # The layouts of weights, constrained arrays, and arrays that inherit a layout from them.
        self._known: dict[GraphArray, _PartialLayout] = {}
        self._weights_by_group: dict[DimId, list[GraphArray]] = collections.defaultdict(list)
        # For each dimension group, the first non-batch axes that were seen to shard it.
        self._group_axes: dict[DimId, Axes] = {}
        # The group and size of each dim that `seq` was seen to shard, evenly or not.
        self._seq_dims: set[tuple[DimId, int]] = set()
        for weight, spec in zip(graph.weights, weight_specs, strict=True):
            self._known[weight] = self._spec_to_partial_layout(weight, spec)
            # Weights are gathered over `seq`, which shards only the sequence of activations.
            self.propagate(
                weight, without_axes(self.spec_to_layout(spec, len(weight.dims)), (SEQ,))
            )
            for group in self.dim_groups.get_groups(weight):
                self._weights_by_group[group].append(weight)
        # Keep the evidence from weights apart, because it takes precedence in get_layout.
        self._group_axes_in_weights = dict(self._group_axes)
        for array, spec in graph.constraints:
            self._known.setdefault(array, self._spec_to_partial_layout(array, spec))
            self.propagate(array, self._known[array])
        self._propagate_known_layouts()

    def get_layout(self, array: GraphArray) -> AxesPerDim:
        """Returns the array's predicted layout.

        The sources of evidence are tried from most to least reliable. Each dim follows the first
        source that covers it, and each mesh axis shards at most one dim.
        """
        groups = self.dim_groups.get_groups(array)
        candidates: list[_PartialLayout] = [
            self._known.get(array, ()),
            [self.batch_axes if group in self.dim_groups.batch else None for group in groups],
            self._infer_from_related_weight(array),
            [self._group_axes_in_weights.get(group) for group in groups],
            [self._group_axes.get(group) for group in groups],
        ]
        chosen: dict[int, Axes] = {}
        for candidate in candidates:
            for position, axes in enumerate(candidate):
                if axes is not None and position not in chosen:
                    free = [axis for axis in axes if axis not in sum(chosen.values(), ())]
                    # Drop axes until they divide the dim. A batch dim stays sharded even if they do
                    # not, as in a short last batch, and so do rows that are constrained to `seq`.
                    group, size = groups[position], array.shape[position]
                    if group in self.dim_groups.batch or (group, size) in self._seq_dims:
                        size = 0
                    while size % math.prod(self.sizes[axis] for axis in free):
                        free.pop()
                    chosen[position] = tuple(free)
        return tuple(chosen.get(position, ()) for position in range(len(groups)))

    def get_stored_axes(self, group: DimId) -> Axes:
        """Returns the axes that shard a dimension group in the largest weight that has it."""
        if (weights := self._weights_by_group.get(group)) is None:
            return ()
        weight = max(weights, key=lambda x: x.size)
        return self._known[weight][self.dim_groups.get_groups(weight).index(group)] or ()

    def propagate(self, array: GraphArray, layout: _PartialLayout) -> None:
        """Records an array's layout as the default for other dims in the same dimension groups."""
        groups = self.dim_groups.get_groups(array)
        for group, size, axes in zip(groups, array.shape, layout, strict=True):
            if axes and SEQ in axes:
                self._seq_dims.add((group, size))
            # Batch axes are excluded. They may shard any dim of a weight (FSDP), but in activations
            # they shard the batch dim.
            if non_batch := tuple(axis for axis in axes or () if axis not in self.batch_axes):
                self._group_axes.setdefault(group, non_batch)

    def spec_to_layout(self, spec: P, rank: int) -> AxesPerDim:
        """Converts a spec to a layout, dropping axes that are manual, vmapped or of size 1."""
        entries = (*spec, *[None] * (rank - len(spec)))
        return tuple(
            tuple(axis for axis in entry_to_axes(x) if axis in self.sizes) for x in entries
        )

    def _spec_to_partial_layout(self, array: GraphArray, spec: P) -> _PartialLayout:
        unconstrained = {
            position for position, entry in enumerate(spec) if entry is P.UNCONSTRAINED
        }
        layout = self.spec_to_layout(spec, len(array.dims))
        return [None if position in unconstrained else axes for position, axes in enumerate(layout)]

    def _propagate_known_layouts(self) -> None:
        """Propagates layouts both ways through layout-preserving operations, as XLA does first."""
        links = [
            (x, node.results[0], node)
            for node in self.graph.nodes
            for x in _get_same_layout_operands(node)
        ]
        for operand, result, node in links:
            if operand in self._known and result not in self._known:
                order = get_aligned_dims(node.equations[-1]) if node.name == "transpose" else {}
                self._known[result] = self._transfer_layout(operand, result, order.values())
        for operand, result, node in reversed(links):
            if result in self._known and operand not in self._known:
                order = (
                    get_aligned_dims(node.equations[-1], -1, 0) if node.name == "transpose" else {}
                )
                self._known[operand] = self._transfer_layout(result, operand, order.values())

    def _infer_from_related_weight(self, array: GraphArray) -> _PartialLayout:
        """Guesses a layout from the weight that the array seems to be a slice or gradient of."""
        groups = collections.Counter(self.dim_groups.get_groups(array))
        related = [weight for group in groups for weight in self._weights_by_group.get(group, ())]
        if self.dim_groups.has_batch_dim(array) or not related:
            return ()

        def num_shared(weight: GraphArray) -> int:
            own = self.dim_groups.get_groups(weight)
            return sum(map(min, groups.values(), map(own.count, groups)))

        return self._transfer_layout(max(related, key=num_shared), array)

    def _transfer_layout(
        self, source: GraphArray, target: GraphArray, order: Collection[int] = ()
    ) -> _PartialLayout:
        """Copies the source's known axes to the target's dims in the same dimension groups.

        A group can occur twice, as in a square kernel on a residual path. Such dims are paired in
        sequence, after permuting the source's dims by ``order``.
        """
        groups, known = self.dim_groups.get_groups(source), self._known[source]
        by_group: dict[DimId, list[Axes | None]] = collections.defaultdict(list)
        for position in order or range(len(groups)):
            by_group[groups[position]].append(known[position])
        return [
            by_group[group].pop(0) if by_group[group] else None
            for group in self.dim_groups.get_groups(target)
        ]


def _get_same_layout_operands(node: GraphNode) -> Sequence[GraphArray]:
    """Returns the operands that are expected to be sharded like the node's result."""
    if len(node.results) != 1:
        return ()
    if node.kind is OpKind.SCATTER or node.name in ("slice", "pad", "squeeze"):
        return node.operands[:1]
    keeps_dims = node.kind in (OpKind.ELEMENTWISE, OpKind.ANNOTATION)
    if keeps_dims or node.name in ("transpose", "reshape", "rev"):
        return [operand for operand in node.operands if operand.size == node.results[0].size > 1]
    return ()
