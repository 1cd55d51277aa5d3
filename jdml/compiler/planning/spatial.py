"""Describes how the ``seq`` axis shards the rows of a convolutional model, and at which cost."""

import collections
from collections.abc import Sequence

from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.spatial_dims import SpatialDims
from jdml.compiler.gradient_passes.auto_sharding.spatial_exchanges import (
    RowExchange,
    list_row_exchanges,
)
from jdml.runtime.wording import format_bytes
from jdml.sharding.mesh import SEQ, get_batch_axes
from jdml.tracing.primitives import OpKind

_OPERATIONS = {
    OpKind.CONVOLUTION: "convolution",
    OpKind.WINDOW: "pooling",
    OpKind.MATMUL: "matmul",
    OpKind.GATHER: "lookup",
}


def describe_rows(graph: DataflowGraph, weight_specs: Sequence[P], mesh: Mesh) -> list[str]:
    """Names the sharded dim, the halos, and each source line that needs all rows.

    ``graph`` is that of a forward pass. The list is empty if no array has enough rows.
    """
    rows = SpatialDims(graph, mesh.shape[SEQ])
    if rows.largest_array is None:
        return []
    batch_axes = get_batch_axes(mesh)
    placement = ArrayPlacement(graph, weight_specs, mesh.shape, batch_axes, positions=rows)
    halo_bytes = 0.0
    bytes_by_reason: dict[str, float] = collections.defaultdict(float)
    for exchange in list_row_exchanges(rows, placement.num_batch_shards):
        array = exchange.array
        shard_bytes = placement.shard_bytes(array, placement.get_default_layout(array))
        sent_bytes = exchange.repeats * exchange.factor * shard_bytes
        if exchange.kind == "halo":
            halo_bytes += sent_bytes
        elif exchange.kind != "sum":
            bytes_by_reason[_describe_reason(rows, exchange)] += sent_bytes
    summary = (
        f"{_describe_dim(rows, rows.largest_array)}; in the forward pass, a device sends about "
        f"{format_bytes(halo_bytes)} of halos"
    )
    largest_first = sorted(bytes_by_reason.items(), key=lambda pair: -pair[1])
    whole_rows = [f"{reason} ({format_bytes(size)} sent)" for reason, size in largest_first]
    return [summary, *whole_rows]


def _describe_dim(rows: SpatialDims, array: GraphArray) -> str:
    dim = rows.find_dims(array)[0]
    length = array.shape[dim]
    owner = "the batch's" if array in rows.graph.batch else "the activation"
    per_device = f"{-(-length // rows.axis_size):,}"
    if length % rows.axis_size:
        per_device = f"up to {per_device}"
    return (
        f"{SEQ!r} splits dim {dim} of {owner} {array.dtype}{list(array.shape)}, "
        f"{per_device} rows for each device"
    )


def _describe_reason(rows: SpatialDims, exchange: RowExchange) -> str:
    node = exchange.node
    name = "scan" if node.name == "row" else _OPERATIONS.get(node.kind, node.name)
    operation = f"the {name} at {node.line}"
    if exchange.kind == "all-to-all":
        return f"{operation} needs all rows, so all-to-alls shard another dim for it"
    if node.kind in (OpKind.CONVOLUTION, OpKind.WINDOW):
        return f"{operation} leaves fewer rows than devices, so its input is gathered"
    return f"{operation} needs all rows, so its input is gathered"
