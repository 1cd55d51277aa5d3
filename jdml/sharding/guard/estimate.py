"""Predicts how XLA's propagation will split the arrays of a traced function."""

import collections
import math
from collections.abc import Mapping, Sequence

from jax.sharding import PartitionSpec as P

from jdml.sharding.fit import axes_of
from jdml.tracing.graph import Array, Dim, Graph, Node
from jdml.tracing.primitives import Kind

Axes = tuple[str, ...]
Layout = tuple[Axes, ...]
"""The mesh axes that split each dim of an array."""

_Claim = Sequence[Axes | None]
"""A layout with None for the dims of which nothing is known."""


def without_axes(layout: Layout, removed: Axes) -> Layout:
    """The layout in which these axes split nothing."""
    return tuple(tuple(axis for axis in axes if axis not in removed) for axes in layout)


class Estimate:
    """The layouts that follow from the specs of weights, the batch's axes, and constraints.

    Args:
      graph: The graph of the function.
      weight_specs: The spec of each of its weights.
      sizes: The sizes of the mesh axes that split its arrays; specs may name others too.
      batch_axes: The axes that split the samples.
    """

    def __init__(
        self,
        graph: Graph,
        weight_specs: Sequence[P],
        sizes: Mapping[str, int],
        batch_axes: Sequence[str],
    ) -> None:
        self.graph = graph
        self.sizes = sizes
        self.classes = graph.classes()
        self.batch_axes = tuple(axis for axis in batch_axes if axis in sizes)
        self._known: dict[Array, _Claim] = {}
        self._weights: dict[Dim, list[Array]] = collections.defaultdict(list)
        self._of_class: dict[Dim, Axes] = {}
        for weight, spec in zip(graph.weights, weight_specs, strict=True):
            self._known[weight] = self._claim_of(weight, spec)
            self.spread(weight, self._known[weight])
            for c in self.classes.of(weight):
                self._weights[c].append(weight)
        self._of_class_in_weights = dict(self._of_class)
        for array, spec in graph.constraints:
            self._known.setdefault(array, self._claim_of(array, spec))
            self.spread(array, self._known[array])
        self._pass_on_known_layouts()

    def of(self, array: Array) -> Layout:
        """The array's layout; where two dims claim an axis, the better known claim wins."""
        classes = self.classes.of(array)
        claims: list[_Claim] = [
            self._known.get(array, ()),
            [self.batch_axes if c in self.classes.batch else None for c in classes],
            self._as_weight(array),
            [self._of_class_in_weights.get(c) for c in classes],
            [self._of_class.get(c) for c in classes],
        ]
        chosen: dict[int, Axes] = {}
        for claim in claims:
            for position, axes in enumerate(claim):
                if axes is not None and position not in chosen:
                    free = [axis for axis in axes if axis not in sum(chosen.values(), ())]
                    # Samples stay split if the axes do not divide them, as in a short last batch.
                    size = 0 if classes[position] in self.classes.batch else array.shape[position]
                    while size % math.prod(self.sizes[axis] for axis in free):
                        free.pop()
                    chosen[position] = tuple(free)
        return tuple(chosen.get(position, ()) for position in range(len(classes)))

    def spread(self, array: Array, layout: _Claim) -> None:
        """Notes an array's layout for the other arrays that have dims of the same classes."""
        for c, axes in zip(self.classes.of(array), layout, strict=True):
            # In activations the batch's axes split the samples, whatever they split in a weight.
            if others := tuple(axis for axis in axes or () if axis not in self.batch_axes):
                self._of_class.setdefault(c, others)

    def layout_of_spec(self, spec: P, rank: int) -> Layout:
        """The spec without the axes that are manual, mapped, or of size 1."""
        entries = (*spec, *[None] * (rank - len(spec)))
        return tuple(tuple(axis for axis in axes_of(x) if axis in self.sizes) for x in entries)

    def _claim_of(self, array: Array, spec: P) -> _Claim:
        is_open = {position for position, entry in enumerate(spec) if entry is P.UNCONSTRAINED}
        layout = self.layout_of_spec(spec, len(array.dims))
        return [None if position in is_open else axes for position, axes in enumerate(layout)]

    def _pass_on_known_layouts(self) -> None:
        """XLA first propagates through operations that move nothing, in both directions."""
        links = [(x, node.results[0], node) for node in self.graph.nodes for x in _unmoved(node)]
        for operand, result, node in links:
            if operand in self._known and result not in self._known:
                order = node.params["permutation"] if node.name == "transpose" else None
                self._known[result] = self._inherited(operand, result, order)
        for operand, result, node in reversed(links):
            if result in self._known and operand not in self._known:
                forward = node.params["permutation"] if node.name == "transpose" else ()
                order = [forward.index(position) for position in range(len(forward))]
                self._known[operand] = self._inherited(result, operand, order)

    def _as_weight(self, array: Array) -> _Claim:
        """The axes of the weight of which the array seems to be a part, or the gradient."""
        classes = collections.Counter(self.classes.of(array))
        related = [weight for c in classes for weight in self._weights.get(c, ())]
        if self.classes.has_batch(array) or not related:
            return ()

        def num_shared(weight: Array) -> int:
            return (classes & collections.Counter(self.classes.of(weight))).total()

        return self._inherited(max(related, key=num_shared), array)

    def _inherited(
        self, source: Array, target: Array, order: Sequence[int] | None = None
    ) -> _Claim:
        """What is known of the source's dims, for the target's dims of the same classes.

        A class occurs twice in a square kernel on a residual path. Such dims are matched in turn,
        in the source's ``order``.
        """
        classes, known = self.classes.of(source), self._known[source]
        by_class: dict[Dim, list[Axes | None]] = collections.defaultdict(list)
        for position in order or range(len(classes)):
            by_class[classes[position]].append(known[position])
        return [by_class[c].pop(0) if by_class[c] else None for c in self.classes.of(target)]


def _unmoved(node: Node) -> Sequence[Array]:
    """The operands that lie like the node's result."""
    if len(node.results) != 1:
        return ()
    if node.kind is Kind.SCATTER or node.name in ("slice", "pad", "squeeze"):
        return node.operands[:1]
    keeps_dims = node.kind in (Kind.ELEMENTWISE, Kind.ANNOTATION)
    if keeps_dims or node.name in ("transpose", "reshape", "rev"):
        return [operand for operand in node.operands if operand.size == node.results[0].size > 1]
    return ()
