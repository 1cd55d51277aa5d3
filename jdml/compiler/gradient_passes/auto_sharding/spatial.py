"""Sharding constraints that shard the rows of images, volumes and grids over the mesh axis ``seq``.

Like ``sequence``, this module adds ``seq`` to one dim of the arrays of each contraction::

    rows = P("data", "seq", None, None)
    y = constrain(conv(constrain(x, rows), constrain(kernel, P())), rows)

The devices then exchange only *halos*, the rows that a window reads from a neighbor's shard (GSPMD,
Xu et al., 2021). XLA's partitioner writes these exchanges, or ``xla_workarounds`` where it would be
wrong, as for convolutions. The last shards are padded if the devices do not divide the rows.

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
            # With fewer rows than devices, XLA might spread `seq` over several short dims.
            if self._rows.find_row_dims(array) and not self._rows.find_dims(array):
                default = self._make_specs(array, self.get_default_layout(array))
                constraints[array] = list(map(_close, constraints.get(array) or default))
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
        if exchange := self._reshards.get(slice_op.results[0]):
            return self.for_whole_rows(exchange.node)
        constraints = ActivationConstraints.for_slice(self, slice_op)
        arrays = list(constraints)
        # The pass that attaches edges must know that the rows between them are sharded.
        if len(slice_op.operands) > 1 and all(array.dims for array in slice_op.operands):
            arrays.append(max(slice_op.operands, key=lambda array: array.size))
        return self._add_seq_constraints(constraints, dict.fromkeys(arrays))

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


def _close(spec: P) -> P:
    """Makes the unconstrained dims of a spec unsharded."""
    return P(*(None if entry is P.UNCONSTRAINED else entry for entry in spec))
