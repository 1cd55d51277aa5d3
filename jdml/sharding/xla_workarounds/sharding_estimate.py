"""Predicts how XLA's propagation will split the arrays of a traced function."""

import collections
import math
from collections.abc import Mapping, Sequence

from jax.sharding import PartitionSpec as P

from jdml.sharding.divisibility import entry_to_axes
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.tracing.primitives import OpKind

Axes = tuple[str, ...]
AxesPerDim = tuple[Axes, ...]
"""The mesh axes that split each dim of an array."""

_PartialLayout = Sequence[Axes | None]
"""A layout with None for the dims of which nothing is known."""


def without_axes(layout: AxesPerDim, removed: Axes) -> AxesPerDim:
    """The layout in which these axes split nothing."""
    return tuple(tuple(axis for axis in axes if axis not in removed) for axes in layout)


class ShardingEstimate:
    """The layouts that follow from the specs of weights, the batch's axes, and constraints.

    Args:
      graph: The graph of the function.
      weight_specs: The spec of each of its weights.
      sizes: The sizes of the mesh axes that split its arrays; specs may name others too.
      batch_axes: The axes that split the samples.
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
        self._known: dict[GraphArray, _PartialLayout] = {}
        self._weights_by_group: dict[DimId, list[GraphArray]] = collections.defaultdict(list)
        self._group_axes: dict[DimId, Axes] = {}
        for weight, spec in zip(graph.weights, weight_specs, strict=True):
            self._known[weight] = self._spec_to_partial_layout(weight, spec)
            self.propagate(weight, self._known[weight])
            for c in self.dim_groups.get_groups(weight):
                self._weights_by_group[c].append(weight)
        self._group_axes_in_weights = dict(self._group_axes)
        for array, spec in graph.constraints:
            self._known.setdefault(array, self._spec_to_partial_layout(array, spec))
            self.propagate(array, self._known[array])
        self._propagate_known_layouts()

    def get_layout(self, array: GraphArray) -> AxesPerDim:
        """The array's layout; where two dims claim an axis, the better known claim wins."""
        classes = self.dim_groups.get_groups(array)
        claims: list[_PartialLayout] = [
            self._known.get(array, ()),
            [self.batch_axes if c in self.dim_groups.batch else None for c in classes],
            self._infer_from_related_weight(array),
            [self._group_axes_in_weights.get(c) for c in classes],
            [self._group_axes.get(c) for c in classes],
        ]
        chosen: dict[int, Axes] = {}
        for claim in claims:
            for position, axes in enumerate(claim):
                if axes is not None and position not in chosen:
                    free = [axis for axis in axes if axis not in sum(chosen.values(), ())]
                    # Samples stay split if the axes do not divide them, as in a short last batch.
                    size = (
                        0 if classes[position] in self.dim_groups.batch else array.shape[position]
                    )
                    while size % math.prod(self.sizes[axis] for axis in free):
                        free.pop()
                    chosen[position] = tuple(free)
        return tuple(chosen.get(position, ()) for position in range(len(classes)))

    def propagate(self, array: GraphArray, layout: _PartialLayout) -> None:
        """Notes an array's layout for the other arrays that have dims of the same classes."""
        for c, axes in zip(self.dim_groups.get_groups(array), layout, strict=True):
            # In activations the batch's axes split the samples, whatever they split in a weight.
            if others := tuple(axis for axis in axes or () if axis not in self.batch_axes):
                self._group_axes.setdefault(c, others)

    def spec_to_layout(self, spec: P, rank: int) -> AxesPerDim:
        """The spec without the axes that are manual, mapped, or of size 1."""
        entries = (*spec, *[None] * (rank - len(spec)))
        return tuple(
            tuple(axis for axis in entry_to_axes(x) if axis in self.sizes) for x in entries
        )

    def _spec_to_partial_layout(self, array: GraphArray, spec: P) -> _PartialLayout:
        is_open = {position for position, entry in enumerate(spec) if entry is P.UNCONSTRAINED}
        layout = self.spec_to_layout(spec, len(array.dims))
        return [None if position in is_open else axes for position, axes in enumerate(layout)]

    def _propagate_known_layouts(self) -> None:
        """XLA first propagates through operations that move nothing, in both directions."""
        links = [
            (x, node.results[0], node)
            for node in self.graph.nodes
            for x in _get_same_layout_operands(node)
        ]
        for operand, result, node in links:
            if operand in self._known and result not in self._known:
                order = node.params["permutation"] if node.name == "transpose" else None
                self._known[result] = self._transfer_layout(operand, result, order)
        for operand, result, node in reversed(links):
            if result in self._known and operand not in self._known:
                forward = node.params["permutation"] if node.name == "transpose" else ()
                order = [forward.index(position) for position in range(len(forward))]
                self._known[operand] = self._transfer_layout(result, operand, order)

    def _infer_from_related_weight(self, array: GraphArray) -> _PartialLayout:
        """The axes of the weight of which the array seems to be a part, or the gradient."""
        classes = collections.Counter(self.dim_groups.get_groups(array))
        related = [weight for c in classes for weight in self._weights_by_group.get(c, ())]
        if self.dim_groups.has_batch_dim(array) or not related:
            return ()

        def num_shared(weight: GraphArray) -> int:
            return (classes & collections.Counter(self.dim_groups.get_groups(weight))).total()

        return self._transfer_layout(max(related, key=num_shared), array)

    def _transfer_layout(
        self, source: GraphArray, target: GraphArray, order: Sequence[int] | None = None
    ) -> _PartialLayout:
        """What is known of the source's dims, for the target's dims of the same classes.

        A class occurs twice in a square kernel on a residual path. Such dims are matched in turn,
        in the source's ``order``.
        """
        classes, known = self.dim_groups.get_groups(source), self._known[source]
        by_class: dict[DimId, list[Axes | None]] = collections.defaultdict(list)
        for position in order or range(len(classes)):
            by_class[classes[position]].append(known[position])
        return [
            by_class[c].pop(0) if by_class[c] else None for c in self.dim_groups.get_groups(target)
        ]


def _get_same_layout_operands(node: GraphNode) -> Sequence[GraphArray]:
    """The operands that lie like the node's result."""
    if len(node.results) != 1:
        return ()
    if node.kind is OpKind.SCATTER or node.name in ("slice", "pad", "squeeze"):
        return node.operands[:1]
    keeps_dims = node.kind in (OpKind.ELEMENTWISE, OpKind.ANNOTATION)
    if keeps_dims or node.name in ("transpose", "reshape", "rev"):
        return [operand for operand in node.operands if operand.size == node.results[0].size > 1]
    return ()
