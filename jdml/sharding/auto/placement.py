"""Where the arrays of a traced step rest between operations, given the specs of its weights.

There are two kinds of mesh axes. A *model axis* splits one class of dims in weights and activations
alike, such as the heads. A *batch axis* splits the samples of activations, and under FSDP some
other class of each weight. So only batch axes ever have to move, and a :data:`Layout` lists them.
"""

import collections
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from jax.sharding import PartitionSpec as P

from jdml.sharding.auto.positions import SEQ, Positions
from jdml.sharding.fit import axes_of
from jdml.sharding.rules import entry_of
from jdml.tracing.graph import Array, Dim, Graph

Layout = dict[str, Dim]
"""The class that each batch axis splits. An array is replicated over an axis that is missing, or
whose class it lacks."""

_AxesByClass = dict[Dim, tuple[str, ...]]


class Placement:
    """The resting layout of each array of a graph, and the spec for any other layout.

    Args:
      graph: The graph of a loss or of its gradient.
      weight_specs: The spec of each of its weights.
      sizes: The sizes of the mesh's axes.
      batch_axes: The axes that split the samples.
      num_workers: The number of workers among which the graph's batch is divided first.
      positions: The positions, if the axis ``seq`` splits them.

    Attributes:
      batch_axes: The batch axes that are longer than 1.
      fsdp_axes: Those of them that split a weight too.
      model_axes: The axes that split weights, but not the batch.
    """

    def __init__(
        self,
        graph: Graph,
        weight_specs: Sequence[P],
        sizes: Mapping[str, int],
        batch_axes: Sequence[str],
        num_workers: int = 1,
        positions: Positions | None = None,
    ) -> None:
        self.graph = graph
        self.classes = graph.classes()
        self.sizes = sizes
        self.positions = positions
        self.num_workers = num_workers
        self.batch_axes = tuple(axis for axis in batch_axes if sizes.get(axis, 1) > 1)
        self._stored = {
            weight: self._axes_by_class(weight, spec)
            for weight, spec in zip(graph.weights, weight_specs, strict=True)
        }
        self._weights: dict[Dim, list[Array]] = collections.defaultdict(list)
        used: set[str] = set()
        for weight, stored in self._stored.items():
            used.update(*stored.values())
            for c in stored:
                self._weights[c].append(weight)
        self.fsdp_axes = tuple(axis for axis in self.batch_axes if axis in used)
        self.model_axes = used.difference(self.batch_axes)
        self._model_axes_on = {c: self._agreed_model_axes(c) for c in self._weights}
        self._positions_of_weights = {weight: i for i, weight in enumerate(self._stored)}
        self._resting: dict[tuple[Dim, ...], Layout] = {}
        self._constrained = {array for array, _ in graph.constraints}
        # The classes that the model's own constraints split in another way than the pass would.
        self._claimed = {
            c
            for array, spec in graph.constraints
            for c, axes in self._axes_by_class(array, spec).items()
            if axes and axes != self.usual_axes(c) and not (positions and axes == (SEQ,))
        }

    def num_parts(self, axes: Iterable[str]) -> int:
        """The number of devices along these axes."""
        return math.prod(map(self.sizes.__getitem__, axes))

    def model_axes_on(self, c: Dim) -> tuple[str, ...]:
        """The model axes that split a class in all weights that have it."""
        return self._model_axes_on.get(c) or ()

    def usual_axes(self, c: Dim) -> tuple[str, ...]:
        """The batch axes or model axes that split a class in a resting activation."""
        return self.batch_axes if c in self.classes.batch else self.model_axes_on(c)

    def is_constrained(self, array: Array) -> bool:
        """Whether the model constrains the array itself."""
        return array in self._constrained

    def is_of_weights(self, array: Array) -> bool:
        """Whether the array is a weight, a part of one or its gradient, judged by its classes."""
        shares_class = not self._weights.keys().isdisjoint(self.classes.of(array))
        return shares_class and not self.classes.has_batch(array)

    def weights_like(self, array: Array) -> list[Array]:
        """The weights that share most classes with a part, a copy or the gradient of a weight."""
        classes = set(self.classes.of(array))
        groups = [self._weights.get(c, []) for c in sorted(classes)]
        # Nearly all weights have the class of the model's width. One that shares two classes is in
        # a smaller group too, so the largest group need not be searched.
        smaller = itertools.chain(*sorted(groups, key=len)[:-1])
        shared = {weight: classes & self._stored[weight].keys() for weight in smaller}
        most = max(map(len, shared.values()), default=0)
        if most < 2:
            return list(itertools.chain(*groups))
        best = (weight for weight, common in shared.items() if len(common) == most)
        return sorted(best, key=lambda x: (min(shared[x]), self._positions_of_weights[x]))

    def resting(self, array: Array) -> Layout:
        """An activation rests split by its samples, and a weight as it is stored."""
        classes = self.classes.of(array)
        if samples := [c for c in classes if c in self.classes.batch]:
            return dict.fromkeys(self.batch_axes, samples[0])
        if classes not in self._resting:
            # A bias may share as many classes with a concatenation of kernels as these do.
            weight = max(self.weights_like(array), key=lambda x: x.size, default=None)
            stored = {} if weight is None else self._stored[weight]
            self._resting[classes] = {
                axis: c for c in classes for axis in stored.get(c, ()) if axis in self.batch_axes
            }
        return self._resting[classes]

    def restricted(self, layout: Layout, array: Array) -> Layout:
        """The axes of a layout that split this array."""
        classes = self.classes.of(array)
        return {axis: c for axis, c in layout.items() if c in classes}

    def shard_bytes(self, array: Array, layout: Layout) -> float:
        """Bytes of the array on a device."""
        axes = {axis for c in self.classes.of(array) for axis in self.model_axes_on(c)}
        if self.positions and self.positions.dims_in(array):
            axes.add(SEQ)
        parts = self.num_parts(axes.union(self.restricted(layout, array)))
        return array.num_bytes / parts / (self.num_workers if self.classes.has_batch(array) else 1)

    def divides(self, layout: Layout, array: Array) -> bool:
        """Whether the batch axes, with the model axes, divide the dims that they would split."""
        for c, size in zip(self.classes.of(array), array.shape, strict=True):
            if c in layout.values():
                axes = [axis for axis in layout if layout[axis] == c]
                if size % self.num_parts((*self.model_axes_on(c), *axes)):
                    return False
        return True

    def spec(self, array: Array, layout: Layout) -> P | None:
        """The constraint for a layout; None if there is none, or the model has its own."""
        classes = self.classes.of(array)
        if self.is_constrained(array) or self._claimed.intersection(classes):
            return None
        if not self.divides(layout, array):
            return None
        entries = [self._entry(array, position, layout) for position in range(len(classes))]
        used = [axis for entry in entries for axis in axes_of(entry)]
        # An axis occurs twice in the similarities of all pairs of samples, for example.
        return P(*entries) if len(used) == len(set(used)) else None

    def _entry(self, array: Array, position: int, layout: Layout) -> Any:
        c = self.classes.of_dim[array.dims[position]]
        axes = (*self.model_axes_on(c), *(a for a in self.batch_axes if layout.get(a) == c))
        if axes and array.shape[position] % self.num_parts(axes) == 0:
            # The same axes in another order than the stored one would move the weight.
            stored = (self._stored[weight][c] for weight in self._weights.get(c, ()))
            return entry_of(next((x for x in stored if set(x) == set(axes)), axes))
        # XLA may know a split that the classes do not show, but only a model axis can make one.
        is_known = c in self.classes.batch or self._model_axes_on.get(c) == ()
        is_fsdp_weight = not self.model_axes and not self.classes.has_batch(array)
        return None if is_known or is_fsdp_weight else P.UNCONSTRAINED

    def _agreed_model_axes(self, c: Dim) -> tuple[str, ...] | None:
        """None unless all weights of the class have the same model axes on it."""
        stored = (self._stored[weight][c] for weight in self._weights[c])
        options = {tuple(axis for axis in axes if axis not in self.batch_axes) for axes in stored}
        return options.pop() if len(options) == 1 else None

    def _axes_by_class(self, array: Array, spec: P) -> _AxesByClass:
        by_class: _AxesByClass = dict.fromkeys(self.classes.of(array), ())
        for c, entry in zip(self.classes.of(array), spec, strict=False):
            by_class[c] += tuple(axis for axis in axes_of(entry) if self.sizes.get(axis, 1) > 1)
        return by_class
