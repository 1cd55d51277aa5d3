"""Describes how the ``seq`` axis shards the rows of a convolutional model, and at which cost."""

import collections
from collections.abc import Sequence

from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.spatial_dims import SpatialDims
from jdml.compiler.gradient_passes.auto_sharding.spatial_exchanges import (
    RowExchange,
    list_row_exchanges,
)
from jdml.runtime.wording import format_bytes
from jdml.sharding.mesh import SEQ, get_batch_axes
from jdml.tracing.primitives import OpKind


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
    if exchange.reason:
        return f"the rows are gathered at {node.line}, for {exchange.reason}"
    operation = f"the {_name_operation(rows, node)} at {node.line} needs all rows"
    if exchange.kind == "all-to-all":
        return f"{operation}, so all-to-alls shard another dim for it"
    return f"{operation}, so its input is gathered"


def _name_operation(rows: SpatialDims, node: GraphNode) -> str:
    if rows.find_resampled_dims(node):
        return "resampling"
    if node.name == "row":  # the graph's node for one iteration's slice
        return "scan"
    return {OpKind.MATMUL: "matmul", OpKind.GATHER: "indexing"}.get(node.kind, node.name)
