"""Lists what the devices exchange if ``seq`` shards the rows of images (``spatial_dims``).

==============  =====================================================  ==========================
kind            operations                                             a device sends
==============  =====================================================  ==========================
``halo``        convolutions, pooling, padding, cropping               the rows at its edges
``sum``         norms, means, a dense layer on the flattened image     the partial result, twice
``all-to-all``  those that need all rows, such as resizing or an FFT,  its shards of the operand
                if the devices divide another dim                      and the result
``gather``      the same without such a dim; the keys of unfused       its shard to all others
                attention; an operation that leaves too few rows
==============  =====================================================  ==========================

``spatial`` turns the last two into constraints. The cost model and ``explain`` use the bytes, which
are estimates, since XLA writes many of the collectives.
"""

import math
from collections.abc import Iterator
from typing import Literal, NamedTuple

from jdml.compiler.analysis.graph import DimId, GraphArray, GraphNode
from jdml.compiler.gradient_passes.auto_sharding.spatial_dims import (
    SpatialDims,
)
from jdml.compiler.gradient_passes.xla_workarounds.contractions import describe_convolution
from jdml.compiler.gradient_passes.xla_workarounds.edges import find_interior
from jdml.compiler.gradient_passes.xla_workarounds.moves import find_gather_reason
from jdml.tracing.dim_links import get_indexed_dims, get_mixed_dims
from jdml.tracing.primitives import OpKind, get_op_kind

_SHIFTS = ("concatenate", "pad", "rev", "slice", "split")
_NEED_WHOLE_ARRAYS = (OpKind.LINEAR_ALGEBRA, OpKind.OPAQUE, OpKind.UNKNOWN)


class RowExchange(NamedTuple):
    """The communication over ``seq`` for one array of an operation.

    Attributes:
      factor: The bytes that a device sends in one run, as a multiple of its shard of ``array``.
      spare_group: For an all-to-all, the dimension group that is sharded while the operation runs.
      reason: For a gather in place of halos, a phrase that names the operation and its obstacle.
    """

    kind: Literal["halo", "sum", "all-to-all", "gather"]
    node: GraphNode
    array: GraphArray
    factor: float
    spare_group: DimId | None = None
    reason: str = ""

    @property
    def repeats(self) -> int:
        """The number of times that the enclosing scans run the operation."""
        scans = (x for x in self.node.equations[:-1] if get_op_kind(x) is OpKind.SCAN)
        return math.prod(scan.params["length"] for scan in scans)


def list_row_exchanges(rows: SpatialDims, num_batch_shards: int) -> list[RowExchange]:
    """Returns the exchanges in program order, apart from those of fused attention and weights."""
    exchanges: list[RowExchange] = []
    for node in rows.graph.nodes:
        if node.kind in (OpKind.ELEMENTWISE, OpKind.KERNEL):
            continue
        if not any(map(rows.find_dims, (*node.operands, *node.results))):
            continue
        if needs_all_rows(rows, node, num_batch_shards):
            exchanges += _list_reshards(rows, node)
        else:
            exchanges += _list_local_exchanges(rows, node)
    return exchanges


def needs_all_rows(rows: SpatialDims, node: GraphNode, num_batch_shards: int) -> bool:
    """Checks whether a result of the operation can depend on any row of an operand."""
    if node.kind in _NEED_WHOLE_ARRAYS:
        return True
    if not node.operands or not node.results:
        return False
    operand, result = node.operands[0], node.results[0]
    positions = rows.find_dims(operand)
    if node.name == "row":  # A scan takes one slice of the operand's first dim at a time.
        return 0 in positions
    if node.name == "reshape":
        return _moves_rows(rows, operand, result, num_batch_shards)
    if node.name == "concatenate":  # Only edges, as of periodic padding, are attached in place.
        is_along_rows = node.params["dimension"] in rows.find_dims(result)
        return is_along_rows and find_interior(node.equations[-1], rows.axis_size) is None
    if node.name == "dynamic_slice":
        return any(operand.shape[i] != result.shape[i] for i in positions)
    if node.kind is OpKind.ALONG_DIM:
        positions += rows.find_dims(result)
        return not set(positions).isdisjoint(get_mixed_dims(node.equations[-1]))
    if node.kind in (OpKind.GATHER, OpKind.SCATTER):
        return not set(positions).isdisjoint(get_indexed_dims(node.equations[-1]))
    return any(map(rows.is_marked, rows.find_resampled_dims(node)))


def _moves_rows(
    rows: SpatialDims, operand: GraphArray, result: GraphArray, num_batch_shards: int
) -> bool:
    """Checks whether a reshape merges the rows with a preceding dim, or splits them off."""
    if not (rows.find_row_dims(operand) and rows.find_row_dims(result)):
        return True
    # The rows of [batch × rows] stay in place only if a device has one example.
    dims = (array.dims[rows.find_row_dims(array)[0]] for array in (operand, result))
    examples_per_dim = {rows.graph.sizes[dim] // rows.get_length(dim) for dim in dims}
    return len(examples_per_dim) > 1 and max(examples_per_dim) > num_batch_shards


def _list_reshards(rows: SpatialDims, node: GraphNode) -> Iterator[RowExchange]:
    """Yields the exchanges that give an operation all rows."""
    spare_group = _find_spare_group(rows, node)
    if spare_group is not None:
        for array in filter(rows.find_dims, list_images(rows, node)):
            yield RowExchange("all-to-all", node, array, 1 - 1 / rows.axis_size, spare_group)
        return
    for array in filter(rows.find_dims, list_images(rows, node)):
        if array in node.operands:
            yield RowExchange("gather", node, array, rows.axis_size - 1)


def list_images(rows: SpatialDims, node: GraphNode) -> list[GraphArray]:
    """Returns an operation's operands and results, without indices and resampling matrices."""
    operands = list(node.operands)
    if node.kind in (OpKind.GATHER, OpKind.SCATTER):
        del operands[1]
    resampled = rows.find_resampled_dims(node)
    return [x for x in (*operands, *node.results) if x.dims and x.dims != resampled]


def _find_spare_group(rows: SpatialDims, node: GraphNode) -> DimId | None:
    """Returns the last dimension group that the devices can divide in place of the rows."""
    if node.kind in _NEED_WHOLE_ARRAYS or node.name == "row":
        return None
    dim_groups = rows.graph.get_dim_groups()
    candidates = []
    for array in list_images(rows, node):
        row_dims = rows.find_row_dims(array)
        groups = dim_groups.get_groups(array)
        candidates.append(
            [
                group
                for i, group in enumerate(groups)
                if i not in row_dims
                and group not in dim_groups.batch
                and array.shape[i] % rows.axis_size == 0
                and groups.count(group) == 1
            ]
        )
    first, *others = candidates
    shared = [group for group in first if all(group in groups for groups in others)]
    return shared[-1] if shared else None


def _list_local_exchanges(rows: SpatialDims, node: GraphNode) -> Iterator[RowExchange]:
    """Yields the exchanges of an operation in which each device computes on its own rows."""
    sharded = list(filter(rows.find_dims, node.operands))
    if not sharded or not node.results:
        return
    result = node.results[0]
    if node.kind is OpKind.CONVOLUTION:
        yield from _list_halos(rows, node, sharded[0])
    elif node.kind is OpKind.WINDOW or node.name in _SHIFTS:
        yield from _list_halos(rows, node, max(sharded, key=lambda array: array.size))
    elif node.kind is OpKind.MATMUL and any(len(rows.find_dims(x)) > 1 for x in (*sharded, result)):
        # Unfused attention: the scores stay sharded by query, so the keys or values are gathered.
        if keys := [array for array in sharded if len(rows.find_dims(array)) == 1]:
            yield RowExchange("gather", node, keys[-1], rows.axis_size - 1)
    elif node.kind in (OpKind.REDUCTION, OpKind.MATMUL) and not rows.find_dims(result):
        yield RowExchange("sum", node, result, 2 * (1 - 1 / rows.axis_size))


def _list_halos(rows: SpatialDims, node: GraphNode, image: GraphArray) -> Iterator[RowExchange]:
    """Yields the halos of a window or a shift, or the gather that replaces them."""
    num_shards = rows.axis_size
    position = rows.find_dims(image)[0]
    result = node.results[0]
    reason = find_gather_reason(node.equations[-1], position, num_shards)
    has_too_few_rows = rows.find_row_dims(result) and not rows.find_dims(result)
    if node.kind is OpKind.CONVOLUTION and has_too_few_rows:
        reason = "a convolution that leaves fewer rows than devices"
    if reason:
        yield RowExchange("gather", node, image, num_shards - 1, reason=reason)
        return
    shard_size = math.ceil(image.shape[position] / num_shards)
    if halo := _count_halo_rows(rows, node, image, shard_size):
        yield RowExchange("halo", node, image, min(halo / shard_size, num_shards - 1))


def _count_shifted_rows(rows: SpatialDims, node: GraphNode, size: int, position: int) -> int:
    """Returns by how many rows padding or slicing moves the boundaries between the shards."""
    scale = 1.0  # the result's rows per row of the operand, if nothing is added or cropped
    if node.name == "slice" and node.params["strides"]:
        scale = 1 / node.params["strides"][position]
    elif node.name == "pad":
        _, _, interior = node.params["padding_config"][position]
        scale = interior + 1
    results = filter(rows.find_dims, node.results)
    return max((round(abs(x.shape[position] / scale - size)) for x in results), default=0)


def _count_halo_rows(rows: SpatialDims, node: GraphNode, image: GraphArray, shard_size: int) -> int:
    """Returns the number of rows that a device reads from its neighbors' shards of ``image``."""
    position = rows.find_dims(image)[0]
    if node.name == "rev":  # The whole shard goes to the opposite device.
        return shard_size if position in node.params["dimensions"] else 0
    if node.name in _SHIFTS:
        return _count_shifted_rows(rows, node, image.shape[position], position)
    if node.kind is OpKind.WINDOW:
        window, stride = (node.params[x][position] for x in ("window_dimensions", "window_strides"))
        return max(window - stride, 0)
    _, _, *spatial_positions = node.params["dimension_numbers"].lhs_spec
    # The rows can also be merged into the convolution's batch, or be those of its kernel.
    if position not in spatial_positions or image is not node.operands[0]:
        return 0
    windowed = describe_convolution(node).spatial_dims[spatial_positions.index(position)]
    ranges = windowed.find_row_ranges(rows.axis_size)
    return sum(ranges.count_halo_rows(shard_size, rows.axis_size))
