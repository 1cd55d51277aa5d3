"""Finds the dims that number the positions of a sequence, which the axis ``seq`` splits.

jdml's attention functions know which dims of their queries and keys are positions. The classes of
dims carry that through the model, and this pass follows the operations that begin a new class:
reshapes, slices, concatenations, convolutions and scans. A wrong guess costs bytes, but it cannot
change a value.
"""

import functools
import math
from collections.abc import Iterator

from jdml.sharding.kernel_exchange import is_sequence_sharded
from jdml.sharding.xla_workarounds.contractions import describe_convolution
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode, MatmulOp
from jdml.tracing.primitives import OpKind, params_of
from jdml.tracing.walk import get_name_stack

SEQ = "seq"
"""The mesh axis that splits positions."""

QUERY_BLOCKS_SCOPE = "jdml.strips"
"""The ``jax.named_scope`` of attention in strips, which calls no kernel. It is also the
``checkpoint_name`` of its arrays ``[..., positions, width]``."""

_DimKey = tuple[DimId, int]
"""A class and a size. The size tells ``[batch × positions]`` from ``[batch]``, which share one."""


class SequenceDims:
    """The positions in the arrays of a graph, for an axis of ``parts`` devices.

    Attributes:
      longest: The longest sequence in jdml's attention; 0 if the graph has no such attention.
      longest_line: ``file:line`` of that attention.
      kernels: The calls of attention's kernel, by their first result.
    """

    def __init__(self, graph: DataflowGraph, axis_size: int) -> None:
        self.graph, self.axis_size = graph, axis_size
        self._dim_groups = graph.get_dim_groups()
        self.kernels = {node.results[0]: node for node in graph.nodes if node.kind is OpKind.KERNEL}
        # For each dim with positions, how often it runs through them: B times in [B × positions].
        self._outer_sizes: dict[_DimKey, int] = {}
        self.max_length, self.max_length_line = 0, ""
        for node, dim in self._find_attention_dims():
            self._outer_sizes[self._key(dim)] = 1
            if graph.sizes[dim] > self.max_length:
                self.max_length, self.max_length_line = graph.sizes[dim], node.line
        self._propagate()

    def find_sharded_dim(self, array: GraphArray, product: MatmulOp | None = None) -> int | None:
        """The index of the array's dim that the axis splits, at rest or while a product runs.

        A matmul of two sequences, such as a strip of queries and all keys, is split by the longer.
        """
        arrays: tuple[GraphArray, ...] = (array,)
        if product is not None and product.kind == "dot" and product.result not in self.kernels:
            arrays = product.arrays
        keys = [[self._key(x.dims[i]) for i in self.find_divisible_dims(x)] for x in arrays]
        longest = max((key for listed in keys for key in listed), key=lambda x: x[1], default=None)
        if longest is None or any(listed.count(longest) > 1 for listed in keys):
            return None
        if product is not None and longest in map(self._key, product.unshardable_dims):
            return None
        return next((i for i, dim in enumerate(array.dims) if self._key(dim) == longest), None)

    def find_dims(self, array: GraphArray) -> list[int]:
        """The indices of the array's dims with positions."""
        return [i for i, dim in enumerate(array.dims) if self._key(dim) in self._outer_sizes]

    def find_divisible_dims(self, array: GraphArray) -> list[int]:
        """Those of :meth:`marked` with a number of positions that the axis divides."""
        return [
            i
            for i in self.find_dims(array)
            if self._get_sequence_length(array.dims[i]) % self.axis_size == 0
        ]

    def is_sharded(self, product: MatmulOp) -> bool:
        """Whether the devices along the axis share the work of a product."""
        return any(map(self.find_dims, product.arrays)) and not product.unshardable_dims

    def find_unfused_attention(self) -> GraphNode | None:
        """A matmul of the model's own with an operand that has all pairs of positions."""

        def has_pairs(array: GraphArray) -> bool:
            lengths = [array.shape[i] for i in self.find_dims(array)]
            return lengths.count(self.max_length) > 1 and array in self.graph.from_weights

        for node in self.graph.nodes:
            is_found = node.kind is OpKind.MATMUL and any(map(has_pairs, node.operands))
            if is_found and not any(
                QUERY_BLOCKS_SCOPE in get_name_stack(x) for x in node.equations
            ):
                return node
        return None

    def _key(self, dim: DimId) -> _DimKey:
        return self._dim_groups.group_by_dim[dim], self.graph.sizes[dim]

    def _get_sequence_length(self, dim: DimId) -> int:
        return self.graph.sizes[dim] // self._outer_sizes[self._key(dim)]

    def _find_attention_dims(self) -> Iterator[tuple[GraphNode, DimId]]:
        for node in self.graph.nodes:
            if node.kind is OpKind.KERNEL:
                for array in filter(is_sequence_sharded, (*node.operands, *node.results)):
                    yield node, array.dims[len(node.params["axes"])]
            elif (
                node.name == "link"
                and params_of(node.equations[-1]).get("name") == QUERY_BLOCKS_SCOPE
            ):
                yield node, node.results[0].dims[-2]

    def _propagate(self) -> None:
        """Passes the marks forward and backward, until no operation adds one."""
        rules = {
            "reshape": self._propagate_reshape,
            "conv_general_dilated": self._propagate_convolution,
        }
        rules |= dict.fromkeys(("concatenate", "pad", "slice", "split"), self._propagate_slice)
        rules["rows"] = self._propagate_scan
        nodes = [x for x in self.graph.nodes if x.name in rules]
        known = 0
        while known < len(self._outer_sizes):
            known = len(self._outer_sizes)
            for node in (*nodes, *reversed(nodes)):
                rules[node.name](node)

    def _mark(self, dim: DimId, outer: int = 1) -> None:
        if self.graph.sizes[dim] > outer:
            self._outer_sizes.setdefault(self._key(dim), outer)

    def _mark_together(self, dims: tuple[DimId, ...]) -> None:
        if any(self._outer_sizes.get(self._key(dim)) == 1 for dim in dims):
            for dim in dims:
                self._mark(dim)

    def _propagate_slice(self, node: GraphNode) -> None:
        """Parts of a sequence are sequences, such as text and image in a joint attention."""
        arrays = [x for x in (*node.operands, *node.results) if x.dims]
        for dims in zip(*(x.dims for x in arrays if self.graph.depends_on_batch(x)), strict=True):
            self._mark_together(dims)

    def _propagate_scan(self, node: GraphNode) -> None:
        self._mark_together(tuple(x.dims[0] for x in (*node.params["stacked"], *node.results)))

    def _propagate_convolution(self, node: GraphNode) -> None:
        of_input, _, of_result = node.params["dimension_numbers"]
        for i, window in enumerate(describe_convolution(node).spatial_dims, start=2):
            if window.splits_output:
                dims = node.operands[0].dims[of_input[i]], node.results[0].dims[of_result[i]]
                self._mark_together(dims)

    def _propagate_reshape(self, node: GraphNode) -> None:
        if node.params.get("dimensions") is None:
            self._mark_reshaped(node.operands[0], node.results[0])
            self._mark_reshaped(node.results[0], node.operands[0])

    def _mark_reshaped(self, source: GraphArray, target: GraphArray) -> None:
        """Marks the first dim that holds the positions and can be split, unless one is marked.

        Dims are compared by their ranges in the index of the flattened array, as in
        ``jdml.tracing.batch_dims``. Of a scan over chunks, the positions within a chunk are split.
        """
        if self.find_dims(target):
            return
        for i in self.find_divisible_dims(source):
            last = math.prod(source.shape[: i + 1])
            first = last // self._get_sequence_length(source.dims[i])
            for j, dim in enumerate(target.dims):
                start, end = math.prod(target.shape[:j]), math.prod(target.shape[: j + 1])
                is_divisible = min(end, last) % (max(start, first) * self.axis_size) == 0
                if is_divisible and self._key(dim) not in self._scanned_keys:
                    self._mark(dim, max(first // start, 1))
                    break

    @functools.cached_property
    def _scanned_keys(self) -> set[_DimKey]:
        stacked = [x.operands[0] for x in self.graph.nodes if x.name == "row"]
        stacked += [x.results[0] for x in self.graph.nodes if x.name == "rows"]
        return {self._key(array.dims[0]) for array in stacked}
