"""Derives the default sharding of every array in a traced step from the specs of its weights.

The analysis works on dimension groups, and treats the two kinds of mesh axes differently:

- A model axis shards the same group, such as the attention heads, in weights and activations.
- A batch axis shards the batch dimension of activations. Under FSDP it also shards some dimension
  of each weight.

Only batch axes ever require resharding, so a layout (:data:`BatchAxisLayout`) lists only them.

For example, take ``h = x @ w`` with ``w`` stored as ``P("fsdp", "model")``. The default layout is
``{"fsdp": batch}`` for ``h``, whose spec is ``P("fsdp", "model")``, and ``{"fsdp": input
features}`` for ``w`` and its gradient. An activation dim whose sharding is not known, as after an
unknown primitive, gets ``P.UNCONSTRAINED``.

A buffer of experts that all examples share (``jdml.compiler.analysis.capacity_dims``) is sharded by
columns by default. Any token can go to any of its rows, so a gather or a scatter is only local this
way.
"""

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.mesh import SEQ
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.tracing.components import group_by_each

BatchAxisLayout = dict[str, DimId]
"""Batch axis → the dimension group that it shards.

An array is replicated over an axis that is not listed, or whose group the array does not have.
"""

_AxesByGroup = dict[DimId, tuple[str, ...]]


class ArrayPlacement:
    """The default layout of each array in a graph, and the conversion of layouts to specs.

    Args:
      graph: The dataflow graph of a loss or of its gradient.
      weight_specs: One spec for each of ``graph.weights``.
      sizes: Mesh axis name → size.
      batch_axes: The mesh axes that shard the batch.
      num_workers: The number of data-parallel workers among which the graph's batch is split,
        before ``batch_axes`` shard it further.
      positions: The dims that the ``seq`` axis shards, if any.

    Attributes:
      batch_axes: The batch axes of size greater than 1.
      fsdp_axes: The batch axes that also shard a weight.
      model_axes: The axes that shard weights, but not the batch.
      pads_examples: Whether the batch axes do not divide an array of the batch. They then shard
        every batch dim anyway, and XLA pads the last shards.
      model_sharded_dims: The dims of ``graph.weights`` that a model axis shards.
    """

    def __init__(
        self,
        graph: DataflowGraph,
        weight_specs: Sequence[P],
        sizes: Mapping[str, int],
        batch_axes: Sequence[str],
        num_workers: int = 1,
        positions: Positions | None = None,
    ) -> None:
        self.graph = graph
        self.dim_groups = graph.get_dim_groups()
        self.sizes = sizes
        self.positions = positions
        self.num_workers = num_workers
        self.batch_axes = tuple(axis for axis in batch_axes if sizes.get(axis, 1) > 1)
        self.pads_examples = graph.has_uneven_batch(self.count_shards(self.batch_axes))
        # A weight is gathered over `seq` for every use, so no layout needs to mention that axis.
        gathered_axes = frozenset({SEQ}).difference(self.batch_axes)
        self._seq_sharded = {
            weight
            for weight, spec in zip(graph.weights, weight_specs, strict=True)
            if positions and any(SEQ in entry_to_axes(entry) for entry in spec)
        }
        # Weight -> dimension group -> the mesh axes that shard it in the weight's spec.
        self._weight_axes = {
            weight: self._get_axes_by_group(weight, remove_spec_axes(spec, gathered_axes))
            for weight, spec in zip(graph.weights, weight_specs, strict=True)
        }
        self._weights_by_group = group_by_each(self._weight_axes, lambda x: self._weight_axes[x])
        used: set[str] = set()
        for stored in self._weight_axes.values():
            used.update(*stored.values())
        self.fsdp_axes = tuple(axis for axis in self.batch_axes if axis in used)
        self.model_axes = used.difference(self.batch_axes)
        self.model_sharded_dims = {
            dim
            for weight, spec in zip(graph.weights, weight_specs, strict=True)
            for dim, entry in zip(weight.dims, spec, strict=False)
            if not self.model_axes.isdisjoint(entry_to_axes(entry))
        }
        # () means that no model axis shards the group, and None that its weights disagree.
        self._model_axes_by_group = {
            group: self._find_common_model_axes(group) for group in self._weights_by_group
        }
        self._weight_indices = {weight: i for i, weight in enumerate(self._weight_axes)}
        self._default_layouts: dict[tuple[DimId, ...], BatchAxisLayout] = {}
        self._buffer_columns = self._find_buffer_columns()
        self._constrained = {array for array, _ in graph.constraints}
        # Groups that user-written constraints shard differently from the default. Arrays with such
        # a group get no automatic constraints.
        self._user_sharded_groups = {
            group
            for array, spec in graph.constraints
            for group, axes in self._get_axes_by_group(array, spec).items()
            if axes and axes != self.get_default_axes(group) and not (positions and axes == (SEQ,))
        }

    def count_shards(self, axes: Iterable[str]) -> int:
        """Returns the number of devices along these axes."""
        return math.prod(map(self.sizes.__getitem__, axes))

    @property
    def num_batch_shards(self) -> int:
        """The number of parts of the graph's batch, among the workers and the batch axes."""
        return self.num_workers * self.count_shards(self.batch_axes)

    def get_model_axes(self, group: DimId) -> tuple[str, ...]:
        """Returns the model axes that shard ``group``; empty unless all its weights agree."""
        return self._model_axes_by_group.get(group) or ()

    def is_replicated_over_model(self, group: DimId) -> bool:
        """Checks whether weights have ``group``, and none of them shards it over a model axis."""
        return self._model_axes_by_group.get(group) == ()

    def get_default_axes(self, group: DimId) -> tuple[str, ...]:
        """Returns the batch or model axes that shard ``group`` in an activation by default."""
        return self.batch_axes if group in self.dim_groups.batch else self.get_model_axes(group)

    def is_constrained(self, array: GraphArray) -> bool:
        """Checks whether the model code already has a sharding constraint on ``array``."""
        return array in self._constrained

    def is_weight_like(self, array: GraphArray) -> bool:
        """Checks whether ``array`` shares a dimension group with a weight and has no batch dim.

        This holds for weights, and for their slices, copies and gradients.
        """
        groups = self.dim_groups.get_groups(array)
        shares_group = not self._weights_by_group.keys().isdisjoint(groups)
        return shares_group and not self.dim_groups.has_batch_dim(array)

    def is_shared_buffer(self, array: GraphArray) -> bool:
        """Checks whether ``array`` has a row for each slot of experts that all examples share."""
        return not self.dim_groups.capacity.isdisjoint(self.dim_groups.get_groups(array))

    def is_seq_sharded_weight(self, array: GraphArray) -> bool:
        """Checks whether ``array`` is like a weight that is stored sharded over ``seq``."""
        # With one example per batch, only the positions tell an activation from a weight.
        if not self.positions or self.positions.find_dims(array) or not self.is_weight_like(array):
            return False
        return not self._seq_sharded.isdisjoint(self.find_matching_weights(array))

    def may_store_elsewhere(self, array: GraphArray, axes: Iterable[str], group: DimId) -> bool:
        """Checks whether a weight like ``array`` has one of ``axes`` on another group than this."""
        for weight in self.find_matching_weights(array):
            for stored_group, stored_axes in self._weight_axes[weight].items():
                if stored_group != group and not set(stored_axes).isdisjoint(axes):
                    return True
        return False

    def find_matching_weights(self, array: GraphArray) -> list[GraphArray]:
        """Returns the weights that share the most dimension groups with a weight-like array."""
        groups = set(self.dim_groups.get_groups(array))
        weight_lists = [self._weights_by_group.get(group, []) for group in sorted(groups)]
        # Skip the longest list, usually for the model width, which nearly all weights have. A
        # weight that shares two groups with the array also appears in a shorter list.
        candidates = itertools.chain(*sorted(weight_lists, key=len)[:-1])
        shared = {weight: groups & self._weight_axes[weight].keys() for weight in candidates}
        max_shared = max(map(len, shared.values()), default=0)
        if max_shared < 2:
            return list(itertools.chain(*weight_lists))
        best = (weight for weight, common in shared.items() if len(common) == max_shared)
        return sorted(best, key=lambda x: (min(shared[x]), self._weight_indices[x]))

    def get_default_layout(self, array: GraphArray) -> BatchAxisLayout:
        """Returns batch sharding for an activation, or else the matching weight's stored layout."""
        groups = self.dim_groups.get_groups(array)
        if self.is_shared_buffer(array):
            if columns := [group for group in groups if group in self._buffer_columns]:
                return dict.fromkeys(self.batch_axes, columns[0])
            if jnp.issubdtype(array.dtype, jnp.integer):  # Each device needs all indices.
                return {}
        if batch_groups := [group for group in groups if group in self.dim_groups.batch]:
            return dict.fromkeys(self.batch_axes, batch_groups[0])
        if groups not in self._default_layouts:
            # Break ties by size: a bias may match a concatenation of kernels as well as the kernels
            # do.
            weight = max(self.find_matching_weights(array), key=lambda x: x.size, default=None)
            stored = {} if weight is None else self._weight_axes[weight]
            self._default_layouts[groups] = {
                axis: group
                for group in groups
                for axis in stored.get(group, ())
                if axis in self.batch_axes
            }
        return self._default_layouts[groups]

    def restrict_layout(self, layout: BatchAxisLayout, array: GraphArray) -> BatchAxisLayout:
        """Returns the entries of ``layout`` whose dimension group occurs in ``array``."""
        groups = self.dim_groups.get_groups(array)
        return {axis: group for axis, group in layout.items() if group in groups}

    def list_reshard_steps(
        self, array: GraphArray, source: BatchAxisLayout, target: BatchAxisLayout
    ) -> list[BatchAxisLayout]:
        """Returns the layouts that an array passes through, including the first and the last.

        XLA gathers an entire array ("involuntary full rematerialization") in two cases:

        - One axis moves to another dim while another axis is added or dropped. So the steps add,
          move and drop in this order, which keeps the all-to-all smallest: ``P("fsdp", None)``
          reaches ``P(None, ("data", "fsdp"))`` through ``P("fsdp", "data")``.
        - The axes of one dim move to two others. So the columns of a shared buffer give up their
          last axes first.
        """
        groups = [target.get(axis) for axis in self.batch_axes]
        if not self.is_shared_buffer(array) or len(set(groups)) < 2:
            before_move = target | source
            after_move = source | target
            if before_move != after_move and source.keys() != target.keys():
                return [source, before_move, after_move, target]
            return [source, target]
        waiting = {axis for axis in self.batch_axes if target.get(axis) != groups[-1]}
        between = {axis: group for axis, group in source.items() if axis in waiting}
        between |= {axis: group for axis, group in target.items() if axis not in waiting}
        return [source, between, target]

    def shard_bytes(self, array: GraphArray, layout: BatchAxisLayout) -> float:
        """Returns the bytes of ``array`` per device in the given layout."""
        axes = {
            axis
            for group in self.dim_groups.get_groups(array)
            for axis in self.get_model_axes(group)
        }
        if self.positions and self.positions.find_dims(array):
            axes.add(SEQ)
        num_shards = self.count_shards(axes.union(self.restrict_layout(layout, array)))
        shard_size = array.num_bytes / num_shards
        return shard_size / (self.num_workers if self.dim_groups.has_batch_dim(array) else 1)

    def is_divisible(self, layout: BatchAxisLayout, array: GraphArray) -> bool:
        """Checks whether each dim that ``layout`` shards is divisible, or may be padded."""
        for group, size in zip(self.dim_groups.get_groups(array), array.shape, strict=True):
            if group in layout.values():
                axes = [axis for axis in layout if layout[axis] == group]
                if not self._can_shard(group, size, (*self.get_model_axes(group), *axes)):
                    return False
        return True

    def make_spec(self, array: GraphArray, layout: BatchAxisLayout) -> P | None:
        """Returns the spec that puts ``array`` in ``layout``.

        Returns None if no valid spec exists, or if user-written constraints take precedence.
        """
        groups = self.dim_groups.get_groups(array)
        if self.is_constrained(array) or self._user_sharded_groups.intersection(groups):
            return None
        if not self.is_divisible(layout, array):
            return None
        entries = [self._make_entry(array, position, layout) for position in range(len(groups))]
        used = [axis for entry in entries for axis in entry_to_axes(entry)]
        # A spec cannot use an axis twice, as a [batch, batch] similarity matrix would.
        return P(*entries) if len(used) == len(set(used)) else None

    def _make_entry(self, array: GraphArray, position: int, layout: BatchAxisLayout) -> Any:
        """Returns the spec entry for the dim of ``array`` at index ``position``."""
        group = self.dim_groups.group_by_dim[array.dims[position]]
        axes = (
            *self.get_model_axes(group),
            *(a for a in self.batch_axes if layout.get(a) == group),
        )
        if axes and self._can_shard(group, array.shape[position], axes):
            # Keep the order in which a weight stores these axes, or it would be resharded.
            stored = (
                self._weight_axes[weight][group] for weight in self._weights_by_group.get(group, ())
            )
            return axes_to_entry(next((x for x in stored if set(x) == set(axes)), axes))
        # XLA may have propagated a model axis to a dim in a way that the groups do not show. Only
        # force a dim to be unsharded where that cannot happen.
        is_known = group in self.dim_groups.batch or self.is_replicated_over_model(group)
        is_fsdp_weight = not self.model_axes and not self.dim_groups.has_batch_dim(array)
        return None if is_known or is_fsdp_weight else P.UNCONSTRAINED

    def _can_shard(self, group: DimId, size: int, axes: Iterable[str]) -> bool:
        has_examples = group in self.dim_groups.batch and group not in self.dim_groups.capacity
        may_pad = self.pads_examples and has_examples and size > 1
        return may_pad or size % self.count_shards(axes) == 0

    def _find_buffer_columns(self) -> set[DimId]:
        """Returns the evenly divisible groups of the rows that are looked up in shared buffers."""
        columns = set()
        for op in self.graph.matmuls:
            if op.kind == "lookup" and any(map(self.is_shared_buffer, op.arrays)):
                table, rows = op.operands.get(0, op.result), op.operands.get(2, op.result)
                groups = [set(self.dim_groups.get_groups(x)) for x in (table, rows, op.operands[1])]
                columns |= {
                    group
                    for group in (groups[0] & groups[1]) - groups[2] - self.dim_groups.batch
                    if self.is_divisible(dict.fromkeys(self.batch_axes, group), rows)
                }
        return columns

    def _find_common_model_axes(self, group: DimId) -> tuple[str, ...] | None:
        """Returns the model axes on which all weights with ``group`` agree, or None."""
        stored = (self._weight_axes[weight][group] for weight in self._weights_by_group[group])
        options = {tuple(axis for axis in axes if axis not in self.batch_axes) for axes in stored}
        return options.pop() if len(options) == 1 else None

    def _get_axes_by_group(self, array: GraphArray, spec: P) -> _AxesByGroup:
        by_group: _AxesByGroup = dict.fromkeys(self.dim_groups.get_groups(array), ())
        for group, entry in zip(self.dim_groups.get_groups(array), spec, strict=False):
            by_group[group] += tuple(
                axis for axis in entry_to_axes(entry) if self.sizes.get(axis, 1) > 1
            )
        return by_group
