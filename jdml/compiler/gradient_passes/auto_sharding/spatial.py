"""Sharding constraints that shard the rows of images, volumes and grids over the mesh axis ``seq``.

Like ``sequence``, this module adds ``seq`` to one dim of the arrays of each contraction::

    rows = P("data", "seq", None, None)
    y = constrain(conv(constrain(x, rows), constrain(kernel, P())), rows)

XLA's partitioner then exchanges the *halos*, the rows that a window reads from a neighbor's shard
(GSPMD, Xu et al., 2021). It pads the last shard if the devices do not divide the rows.

An operation that needs all rows runs with another dim sharded, so that no device holds the whole
array. Without such a dim, its operand is gathered. ``spatial_exchanges`` finds these operations::

    channels = P("data", None, None, "seq")
    y = constrain(constrain(resize(constrain(constrain(x, rows), channels)), channels), rows)
"""

from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import GraphArray, GraphNode, MatmulOp, SliceOp
from jdml.compiler.gradient_passes.auto_sharding.activations import (
    ActivationConstraints,
    ArrayConstraints,
)
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.compiler.gradient_passes.auto_sharding.sequence import (
    SequenceConstraints,
    make_unconstrained_spec,
    replace_entry,
)
from jdml.compiler.gradient_passes.auto_sharding.spatial_dims import SpatialDims
from jdml.compiler.gradient_passes.auto_sharding.spatial_exchanges import (
    RowExchange,
    list_images,
    list_row_exchanges,
    needs_all_rows,
)


class SpatialConstraints(SequenceConstraints):
    """Activation constraints that also shard the rows over ``seq``."""

    def __init__(self, partitioning: ContractionPartitioning, rows: SpatialDims) -> None:
        super().__init__(partitioning, rows)
        self._rows = rows
        # The operations that need all rows, keyed by their first result.
        self._reshards: dict[GraphArray, RowExchange] = {}
        num_batch_shards = self.placement.num_batch_shards
        for exchange in list_row_exchanges(rows, num_batch_shards):
            node = exchange.node
            if node.results and node.name != "row" and needs_all_rows(rows, node, num_batch_shards):
                self._reshards[node.results[0]] = exchange
        self.whole_row_nodes = [exchange.node for exchange in self._reshards.values()]

    def for_contraction(self, contraction: MatmulOp) -> ArrayConstraints:
        if exchange := self._reshards.get(contraction.result):
            return self.for_whole_rows(exchange.node)
        if self._has_rows_in_kernel_batch(contraction):
            return ActivationConstraints.for_contraction(self, contraction)
        constraints = super().for_contraction(contraction)
        if contraction.kind != "convolution":
            return constraints
        for array in contraction.arrays:
            row_dims = self._rows.find_row_dims(array)
            if row_dims and not self._rows.find_dims(array):  # fewer rows than devices
                specs = constraints.get(array) or [make_unconstrained_spec(array)]
                constraints[array] = [replace_entry(spec, row_dims[0], None) for spec in specs]
        # XLA might otherwise keep the kernel sharded over `seq`, and gather the image.
        for kernel in filter(self.placement.is_seq_sharded_weight, contraction.operands.values()):
            layout = self.partitioning.get_array_layout(kernel, contraction)
            constraints.setdefault(kernel, self._make_specs(kernel, layout))
        return constraints

    def get_kernel_spec(self, contraction: MatmulOp) -> P:
        spec = super().get_kernel_spec(contraction)
        if self._has_rows_in_kernel_batch(contraction):
            query = contraction.operands[0]
            return self._add_seq_axis(query, spec, self._rows.find_dims(query)[0])
        return spec

    def get_positions_axis(self, contraction: MatmulOp) -> str | None:
        if self._has_rows_in_kernel_batch(contraction):
            return None
        return super().get_positions_axis(contraction)

    def for_slice(self, slice_op: SliceOp) -> ArrayConstraints:
        constraints = ActivationConstraints.for_slice(self, slice_op)
        return self._add_seq_constraints(constraints, list(constraints))

    def for_reshape(self, operand: GraphArray, result: GraphArray) -> ArrayConstraints:
        """Returns no constraints; a reshape that moves rows is one of ``whole_row_nodes``."""
        return {}

    def for_whole_rows(self, node: GraphNode) -> ArrayConstraints:
        spare_group = self._reshards[node.results[0]].spare_group
        constraints = {}
        for array in list_images(self._rows, node):
            default = self.placement.make_spec(array, self.get_default_layout(array))
            if default is None:  # The user's constraints take precedence.
                continue
            whole = default
            for dim in self._rows.find_row_dims(array):
                if whole[dim] is P.UNCONSTRAINED:  # Otherwise, the dim has the batch too.
                    whole = replace_entry(whole, dim, None)
            groups = self.dim_groups.get_groups(array)
            if spare_group is not None:
                whole = self._add_seq_axis(array, whole, groups.index(spare_group))
            row_dim = self._rows.find_sharded_dim(array)
            by_rows = [] if row_dim is None else [self._add_seq_axis(array, default, row_dim)]
            constraints[array] = [*by_rows, whole]
        return constraints

    def _has_rows_in_kernel_batch(self, contraction: MatmulOp) -> bool:
        """Checks for attention within each row or window, which needs no exchange."""
        kernel = self._rows.kernels.get(contraction.result)
        return kernel is not None and not self._rows.exchanges_heads(kernel)

    def _can_shard(self, size: int, num_shards: int) -> bool:
        return size >= num_shards
