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

from jdml.sharding.auto.sequence_dims import SEQ, SequenceDims
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.rules import axes_to_entry
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray

BatchAxisLayout = dict[str, DimId]
"""The class that each batch axis splits. An array is replicated over an axis that is missing, or
whose class it lacks."""

_AxesByGroup = dict[DimId, tuple[str, ...]]


class ArrayPlacement:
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
        graph: DataflowGraph,
        weight_specs: Sequence[P],
        sizes: Mapping[str, int],
        batch_axes: Sequence[str],
        num_workers: int = 1,
        positions: SequenceDims | None = None,
    ) -> None:
        self.graph = graph
        self.dim_groups = graph.get_dim_groups()
        self.sizes = sizes
        self.positions = positions
        self.num_workers = num_workers
        self.batch_axes = tuple(axis for axis in batch_axes if sizes.get(axis, 1) > 1)
        self._weight_axes = {
            weight: self._get_axes_by_group(weight, spec)
            for weight, spec in zip(graph.weights, weight_specs, strict=True)
        }
        self._weights_by_group: dict[DimId, list[GraphArray]] = collections.defaultdict(list)
        used: set[str] = set()
        for weight, stored in self._weight_axes.items():
            used.update(*stored.values())
            for c in stored:
                self._weights_by_group[c].append(weight)
        self.fsdp_axes = tuple(axis for axis in self.batch_axes if axis in used)
        self.model_axes = used.difference(self.batch_axes)
        self._model_axes_by_group = {
            c: self._find_common_model_axes(c) for c in self._weights_by_group
        }
        self._weight_indices = {weight: i for i, weight in enumerate(self._weight_axes)}
        self._default_layouts: dict[tuple[DimId, ...], BatchAxisLayout] = {}
        self._constrained = {array for array, _ in graph.constraints}
        # The classes that the model's own constraints split in another way than the pass would.
        self._user_sharded_groups = {
            c
            for array, spec in graph.constraints
            for c, axes in self._get_axes_by_group(array, spec).items()
            if axes and axes != self.get_default_axes(c) and not (positions and axes == (SEQ,))
        }

    def count_shards(self, axes: Iterable[str]) -> int:
        """The number of devices along these axes."""
        return math.prod(map(self.sizes.__getitem__, axes))

    def get_model_axes(self, c: DimId) -> tuple[str, ...]:
        """The model axes that split a class in all weights that have it."""
        return self._model_axes_by_group.get(c) or ()

    def get_default_axes(self, c: DimId) -> tuple[str, ...]:
        """The batch axes or model axes that split a class in a resting activation."""
        return self.batch_axes if c in self.dim_groups.batch else self.get_model_axes(c)

    def is_constrained(self, array: GraphArray) -> bool:
        """Whether the model constrains the array itself."""
        return array in self._constrained

    def is_weight_like(self, array: GraphArray) -> bool:
        """Whether the array is a weight, a part of one or its gradient, judged by its classes."""
        shares_class = not self._weights_by_group.keys().isdisjoint(
            self.dim_groups.get_groups(array)
        )
        return shares_class and not self.dim_groups.has_batch_dim(array)

    def find_matching_weights(self, array: GraphArray) -> list[GraphArray]:
        """The weights that share most classes with a part, a copy or the gradient of a weight."""
        classes = set(self.dim_groups.get_groups(array))
        groups = [self._weights_by_group.get(c, []) for c in sorted(classes)]
        # Nearly all weights have the class of the model's width. One that shares two classes is in
        # a smaller group too, so the largest group need not be searched.
        smaller = itertools.chain(*sorted(groups, key=len)[:-1])
        shared = {weight: classes & self._weight_axes[weight].keys() for weight in smaller}
        most = max(map(len, shared.values()), default=0)
        if most < 2:
            return list(itertools.chain(*groups))
        best = (weight for weight, common in shared.items() if len(common) == most)
        return sorted(best, key=lambda x: (min(shared[x]), self._weight_indices[x]))

    def get_default_layout(self, array: GraphArray) -> BatchAxisLayout:
        """An activation rests split by its samples, and a weight as it is stored."""
        classes = self.dim_groups.get_groups(array)
        if samples := [c for c in classes if c in self.dim_groups.batch]:
            return dict.fromkeys(self.batch_axes, samples[0])
        if classes not in self._default_layouts:
            # A bias may share as many classes with a concatenation of kernels as these do.
            weight = max(self.find_matching_weights(array), key=lambda x: x.size, default=None)
            stored = {} if weight is None else self._weight_axes[weight]
            self._default_layouts[classes] = {
                axis: c for c in classes for axis in stored.get(c, ()) if axis in self.batch_axes
            }
        return self._default_layouts[classes]

    def restrict_layout(self, layout: BatchAxisLayout, array: GraphArray) -> BatchAxisLayout:
        """The axes of a layout that split this array."""
        classes = self.dim_groups.get_groups(array)
        return {axis: c for axis, c in layout.items() if c in classes}

    def shard_bytes(self, array: GraphArray, layout: BatchAxisLayout) -> float:
        """Bytes of the array on a device."""
        axes = {axis for c in self.dim_groups.get_groups(array) for axis in self.get_model_axes(c)}
        if self.positions and self.positions.find_divisible_dims(array):
            axes.add(SEQ)
        parts = self.count_shards(axes.union(self.restrict_layout(layout, array)))
        return (
            array.num_bytes
            / parts
            / (self.num_workers if self.dim_groups.has_batch_dim(array) else 1)
        )

    def is_divisible(self, layout: BatchAxisLayout, array: GraphArray) -> bool:
        """Whether the batch axes, with the model axes, divide the dims that they would split."""
        for c, size in zip(self.dim_groups.get_groups(array), array.shape, strict=True):
            if c in layout.values():
                axes = [axis for axis in layout if layout[axis] == c]
                if size % self.count_shards((*self.get_model_axes(c), *axes)):
                    return False
        return True

    def make_spec(self, array: GraphArray, layout: BatchAxisLayout) -> P | None:
        """The constraint for a layout; None if there is none, or the model has its own."""
        classes = self.dim_groups.get_groups(array)
        if self.is_constrained(array) or self._user_sharded_groups.intersection(classes):
            return None
        if not self.is_divisible(layout, array):
            return None
        entries = [self._make_entry(array, position, layout) for position in range(len(classes))]
        used = [axis for entry in entries for axis in entry_to_axes(entry)]
        # An axis occurs twice in the similarities of all pairs of samples, for example.
        return P(*entries) if len(used) == len(set(used)) else None

    def _make_entry(self, array: GraphArray, position: int, layout: BatchAxisLayout) -> Any:
        c = self.dim_groups.group_by_dim[array.dims[position]]
        axes = (*self.get_model_axes(c), *(a for a in self.batch_axes if layout.get(a) == c))
        if axes and array.shape[position] % self.count_shards(axes) == 0:
            # The same axes in another order than the stored one would move the weight.
            stored = (self._weight_axes[weight][c] for weight in self._weights_by_group.get(c, ()))
            return axes_to_entry(next((x for x in stored if set(x) == set(axes)), axes))
        # XLA may know a split that the classes do not show, but only a model axis can make one.
        is_known = c in self.dim_groups.batch or self._model_axes_by_group.get(c) == ()
        is_fsdp_weight = not self.model_axes and not self.dim_groups.has_batch_dim(array)
        return None if is_known or is_fsdp_weight else P.UNCONSTRAINED

    def _find_common_model_axes(self, c: DimId) -> tuple[str, ...] | None:
        """None unless all weights of the class have the same model axes on it."""
        stored = (self._weight_axes[weight][c] for weight in self._weights_by_group[c])
        options = {tuple(axis for axis in axes if axis not in self.batch_axes) for axes in stored}
        return options.pop() if len(options) == 1 else None

    def _get_axes_by_group(self, array: GraphArray, spec: P) -> _AxesByGroup:
        by_class: _AxesByGroup = dict.fromkeys(self.dim_groups.get_groups(array), ())
        for c, entry in zip(self.dim_groups.get_groups(array), spec, strict=False):
            by_class[c] += tuple(
                axis for axis in entry_to_axes(entry) if self.sizes.get(axis, 1) > 1
            )
        return by_class
