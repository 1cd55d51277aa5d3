"""Lists what the devices exchange if ``seq`` shards the positions (see ``dims``).

==============  ======================================================  =========================
kind            along the positions, the operation                      a device sends
==============  ======================================================  =========================
none            treats each alone, as a matmul or a window's attention  nothing
``sum``         reduces, or selects a few                               the partial result, twice
``halo``        reads neighbors: a convolution, pooling, a slice        those at its edges
``prefix``      accumulates: ``cumsum``, an associative scan            one value to all others
``all-to-all``  needs all, and the devices divide another dim: an FFT   its shards of the operand
                or a resizing                                           and the result
``gather``      needs all otherwise, as unfused attention's keys do     its shard to all others
==============  ======================================================  =========================

``constraints`` enforces the last two. The search, the cost model and ``explain`` use the bytes,
which are estimates, since XLA writes many of the collectives. Fused attention is not listed; it
runs its own all-to-alls.
"""

import functools
import math
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Literal, NamedTuple

from jdml.compiler.analysis.associative_scans import is_in_associative_scan
from jdml.compiler.analysis.graph import DimId, GraphArray, GraphNode, MatmulOp
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.compiler.gradient_passes.xla_workarounds.contractions import describe_convolution
from jdml.compiler.gradient_passes.xla_workarounds.cumulative import CUMULATIVE_OPERATIONS
from jdml.compiler.gradient_passes.xla_workarounds.edges import find_interior
from jdml.compiler.gradient_passes.xla_workarounds.moves import find_gather_reason
from jdml.tracing.dim_links import get_indexed_dims, get_mixed_dims
from jdml.tracing.primitives import GRADIENT_CALL, OpKind, get_op_kind

_SHIFTS = ("concatenate", "pad", "rev", "slice", "split")
_BLACK_BOXES = (OpKind.LINEAR_ALGEBRA, OpKind.OPAQUE, OpKind.UNKNOWN)
_INDEXING = (OpKind.GATHER, OpKind.SCATTER)


class Exchange(NamedTuple):
    """The communication over ``seq`` for one array of an operation.

    Attributes:
      factor: The bytes that a device sends in one run, as a multiple of its shard of ``array``.
      whole_arrays: The operation's arrays that must be constrained to hold all positions.
      spare_group: For an all-to-all, the dimension group that is sharded in these arrays instead.
      reason: For a gather in place of halos, a phrase that names the operation and its obstacle.
    """

    kind: Literal["sum", "halo", "prefix", "all-to-all", "gather"]
    node: GraphNode
    array: GraphArray
    factor: float
    whole_arrays: Sequence[GraphArray] = ()
    spare_group: DimId | None = None
    reason: str = ""


def count_repeats(node: GraphNode) -> int:
    """Returns the number of times that the enclosing scans run an operation."""
    scans = (x for x in node.equations[:-1] if get_op_kind(x) is OpKind.SCAN)
    return math.prod(scan.params["length"] for scan in scans)


def list_exchanges(positions: Positions, num_batch_shards: int) -> list[Exchange]:
    """Returns the exchanges in program order, apart from those of fused attention and weights."""
    rules = _ExchangeRules(positions, num_batch_shards)
    exchanges: list[Exchange] = []
    for node in positions.graph.nodes:
        if node.kind in (OpKind.ELEMENTWISE, OpKind.KERNEL) or not node.results:
            continue
        is_sharded = any(map(positions.find_dims, (*node.operands, *node.results)))
        # Every device can compute any part of a constant, such as a mask.
        if is_sharded and not all(map(positions.links.is_constant, node.operands)):
            exchanges += rules.list_exchanges(node)
    return exchanges


class _ExchangeRules:
    """The rules for an operation that has sharded positions in an operand or a result."""

    def __init__(self, positions: Positions, num_batch_shards: int) -> None:
        self._positions = positions
        self._num_shards = positions.axis_size
        self._num_batch_shards = num_batch_shards
        self._matmuls = {op.result: op for op in positions.graph.matmuls}

    def list_exchanges(self, node: GraphNode) -> Iterator[Exchange]:
        find_dims = self._positions.find_dims
        sharded = list(filter(find_dims, node.operands))
        result = node.results[0]
        if node.name == "row":  # A scan takes one slice of the operand's first dim at a time.
            if 0 in find_dims(node.operands[0]):
                yield self._gather(node, node.operands[0])
        elif node.name in _SHIFTS and any(map(is_in_associative_scan, node.equations)):
            pass  # A later pass replaces it. Its exchange, of one value per shard, is negligible.
        elif rotation := self._positions.rotations.get(result):
            if node is rotation.nodes[0]:
                share = abs(rotation.shift) / rotation.source.shape[rotation.dim]
                yield Exchange("halo", node, rotation.source, share * self._num_shards)
        elif node.name in CUMULATIVE_OPERATIONS and self._mixes_positions(node):
            length = self._positions.get_length(result.dims[node.params["axis"]])
            yield Exchange("prefix", node, result, self._num_shards**2 / length)
        elif self._needs_all_positions(node):
            yield from self._list_reshards(node)
        elif node.kind in _INDEXING:
            yield from self._list_indexing_exchanges(node)
        elif not sharded:
            pass
        elif node.name == "reshape":
            if self._get_shard_share(sharded[0]) != self._get_shard_share(result):
                yield Exchange("halo", node, result, 1)
        elif node.kind is OpKind.CONVOLUTION:
            yield from self._list_halos(node, sharded[0])
        elif node.kind is OpKind.WINDOW or node.name in _SHIFTS:
            yield from self._list_halos(node, max(sharded, key=lambda array: array.size))
        elif node.kind is OpKind.MATMUL:
            yield from self._list_matmul_exchanges(node, self._matmuls[result])
        elif node.kind is OpKind.REDUCTION and not find_dims(result):
            yield self._sum(node, result)

    def _gather(self, node: GraphNode, array: GraphArray) -> Exchange:
        return Exchange("gather", node, array, self._num_shards - 1)

    def _sum(self, node: GraphNode, array: GraphArray) -> Exchange:
        """Returns an all-reduce, which has the full length even if the array is sharded later."""
        num_shards = self._num_shards if self._positions.find_dims(array) else 1
        return Exchange("sum", node, array, 2 * (1 - 1 / self._num_shards) * num_shards)

    def _list_matmul_exchanges(self, node: GraphNode, op: MatmulOp) -> Iterator[Exchange]:
        positions = self._positions
        if all(positions.find_sharded_dim(array, op) is None for array in op.arrays):
            # Unfused attention: the scores stay sharded by query, so keys or values are gathered.
            keys = [x for x in op.operands.values() if len(positions.find_dims(x)) == 1]
            yield from (self._gather(node, array) for array in keys[-1:])
            return
        for operand in filter(positions.find_dims, op.operands.values()):
            if positions.find_sharded_dim(operand, op) is None:
                yield self._gather(node, operand)
        if positions.find_sharded_dim(op.result, op) is None:
            yield self._sum(node, op.result)

    def _list_indexing_exchanges(self, node: GraphNode) -> Iterator[Exchange]:
        """Yields the exchange of a gather or a scatter, as between a graph's nodes and edges."""
        find_dims = self._positions.find_dims
        is_scatter = node.kind is OpKind.SCATTER
        table = node.results[0] if is_scatter else node.operands[0]
        rows = node.operands[2] if is_scatter else node.results[0]
        if len(node.operands[1].dims) == 1:  # A single index selects a range, like a slice.
            return
        if set(find_dims(table)).isdisjoint(get_indexed_dims(node.equations[-1])):
            if is_scatter and not find_dims(table):
                yield self._sum(node, table)
        elif 2 * rows.size >= table.size:
            whole_arrays = list(dict.fromkeys([node.operands[0], table]))
            yield self._gather(node, table)._replace(whole_arrays=whole_arrays)
        else:  # Each device selects from its own positions, and the selections are summed.
            yield self._sum(node, rows)

    # Operations that need all positions

    def _needs_all_positions(self, node: GraphNode) -> bool:
        """Checks whether a result of the operation can depend on any position of an operand."""
        positions = self._positions
        operand, result = node.operands[0], node.results[0]
        if node.kind in _BLACK_BOXES:
            dims = (x.dims[i] for x in node.operands for i in positions.find_dims(x))
            return node.name != GRADIENT_CALL and not self._gathered_dims.isdisjoint(dims)
        if node.name == "reshape":
            return self._count_outer_blocks(operand) != self._count_outer_blocks(result)
        if node.name == "concatenate":  # Only edges, as of periodic padding, are attached in place.
            is_along_positions = node.params["dimension"] in positions.find_dims(result)
            interior = find_interior(node.equations[-1], self._num_shards)
            return is_along_positions and interior is None
        if node.name == "dynamic_slice":
            return any(operand.shape[i] != result.shape[i] for i in positions.find_dims(operand))
        if node.kind is OpKind.ALONG_DIM:
            return self._mixes_positions(node)
        return any(map(positions.is_marked, positions.links.find_resampled_dims(node)))

    @functools.cached_property
    def _gathered_dims(self) -> set[DimId]:
        """The dims along which some operation cannot be partitioned."""
        return {x.dim for x in self._positions.graph.collectives if not x.is_sum}

    def _mixes_positions(self, node: GraphNode) -> bool:
        find_dims = self._positions.find_dims
        dims = {*find_dims(node.operands[0]), *find_dims(node.results[0])}
        return not dims.isdisjoint(get_mixed_dims(node.equations[-1]))

    def _count_outer_blocks(self, array: GraphArray) -> int | None:
        """Returns the number of contiguous blocks in the flattened array that ``seq`` each shards.

        A reshape that preserves this number moves no positions between devices. So those of
        ``[batch × positions]`` stay in place only if a device has one example.
        """
        positions = self._positions
        if not (dims := positions.find_marked_dims(array)):
            return None
        dim = array.dims[dims[0]]
        outer_size = positions.graph.sizes[dim] // positions.get_length(dim)
        has_examples = positions.links.get_key(dim)[0] in positions.links.dim_groups.batch
        num_blocks = min(outer_size, self._num_batch_shards) if has_examples else 1
        return math.prod(array.shape[: dims[0]]) * num_blocks

    def _get_shard_share(self, array: GraphArray) -> Fraction:
        """Returns a full shard's share of the positions. A reshape that changes it moves some."""
        length = self._positions.get_length(array.dims[self._positions.find_marked_dims(array)[0]])
        return Fraction(math.ceil(length / self._num_shards), length)

    def _list_reshards(self, node: GraphNode) -> Iterator[Exchange]:
        """Yields the exchanges that give an operation all positions."""
        operands = list(node.operands)
        if node.kind in _INDEXING:
            del operands[1]
        resampled = self._positions.links.find_resampled_dims(node)
        arrays = [x for x in (*operands, *node.results) if x.dims and x.dims != resampled]
        spare_group = None if node.kind in _BLACK_BOXES else self._find_spare_group(arrays)
        for array in filter(self._positions.find_dims, arrays):
            if spare_group is not None:
                factor = 1 - 1 / self._num_shards
                yield Exchange("all-to-all", node, array, factor, arrays, spare_group)
            elif array in operands:
                yield self._gather(node, array)._replace(whole_arrays=arrays)

    def _find_spare_group(self, arrays: Sequence[GraphArray]) -> DimId | None:
        """Returns the last dimension group that the devices divide in all arrays."""
        first, *others = map(self._list_spare_groups, arrays)
        shared = [group for group in first if all(group in groups for groups in others)]
        return shared[-1] if shared else None

    def _list_spare_groups(self, array: GraphArray) -> list[DimId]:
        dim_groups = self._positions.links.dim_groups
        groups = dim_groups.get_groups(array)
        marked = self._positions.find_marked_dims(array)
        spare = []
        for index, group in enumerate(groups):
            is_free = index not in marked and group not in dim_groups.batch
            if is_free and array.shape[index] % self._num_shards == 0 and groups.count(group) == 1:
                spare.append(group)
        return spare

    # Operations that read neighbors

    def _list_halos(self, node: GraphNode, array: GraphArray) -> Iterator[Exchange]:
        """Yields the halos of a window or a shift, or the gather that replaces them."""
        positions = self._positions
        dim = positions.find_dims(array)[0]
        result = node.results[0]
        reason = find_gather_reason(node.equations[-1], dim, self._num_shards)
        has_too_few = positions.find_marked_dims(result) and not positions.find_dims(result)
        if node.kind is OpKind.CONVOLUTION and has_too_few:
            reason = "a convolution that leaves fewer positions than devices"
        if reason:
            yield self._gather(node, array)._replace(reason=reason)
            return
        shard_size = math.ceil(array.shape[dim] / self._num_shards)
        if halo_size := self._count_halo(node, array, dim, shard_size):
            yield Exchange("halo", node, array, min(halo_size / shard_size, 1))

    def _count_halo(self, node: GraphNode, array: GraphArray, dim: int, shard_size: int) -> int:
        """Returns the number of positions that a device reads from its neighbors' shards."""
        if node.name == "rev":  # The whole shard goes to the opposite device.
            return shard_size if dim in node.params["dimensions"] else 0
        if node.name in _SHIFTS:
            return self._count_shift(node, array.shape[dim], dim)
        if node.kind is OpKind.WINDOW:
            return max(
                node.params["window_dimensions"][dim] - node.params["window_strides"][dim], 0
            )
        _, _, *spatial_dims = node.params["dimension_numbers"].lhs_spec
        # The positions can also be merged into the convolution's batch, or be those of its kernel.
        if dim not in spatial_dims or array is not node.operands[0]:
            return 0
        windowed = describe_convolution(node).spatial_dims[spatial_dims.index(dim)]
        ranges = windowed.find_row_ranges(self._num_shards)
        return sum(ranges.count_halo_rows(shard_size, self._num_shards))

    def _count_shift(self, node: GraphNode, size: int, dim: int) -> int:
        """Returns by how many positions padding or slicing moves the shards' boundaries."""
        scale = 1.0  # the result's positions per one of the operand, if none is added or cropped
        if node.name == "slice" and node.params["strides"]:
            scale = 1 / node.params["strides"][dim]
        elif node.name == "pad":
            _, _, interior = node.params["padding_config"][dim]
            scale = interior + 1
        results = filter(self._positions.find_dims, node.results)
        return max((round(abs(x.shape[dim] / scale - size)) for x in results), default=0)
