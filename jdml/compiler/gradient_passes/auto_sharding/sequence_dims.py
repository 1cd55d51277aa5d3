"""Finds the sequence dimensions in a traced model, for context parallelism over the ``seq`` axis.

The analysis starts at jdml's attention functions, which know the sequence dimension of their
queries and keys. It marks that dimension's whole *dimension group* (the dimensions that must be
sharded together). It then propagates the marks through operations that start a new group: reshapes,
slices, concatenations, convolutions and scans. For example::

    x = table[tokens[:, :-1]]    # [B, T, D]: dim 1 is marked, and so is dim 1 of tokens
    y = attention_block(x)       # [B, T, D]: dim 1 is marked
    z = y.reshape(B * T, D)      # dim 0 is marked, with outer size B

Marks do not propagate through unknown primitives. The result only decides on sharding constraints,
so a wrong guess costs communication but cannot change a value.
"""

import functools
from collections.abc import Callable, Iterator

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode, MatmulOp
from jdml.compiler.gradient_passes.xla_workarounds.contractions import describe_convolution
from jdml.sharding.operations.kernel_exchange import is_sequence_sharded
from jdml.tracing.dim_rules import get_dim_spans
from jdml.tracing.primitives import OpKind, get_equation_params
from jdml.tracing.scopes import QUERY_BLOCKS_SCOPE
from jdml.tracing.walk import get_name_stack

_DimKey = tuple[DimId, int]
"""A dimension group and a size. ``[batch × sequence]`` and ``[batch]`` differ only in size."""


class SequenceDims:
    """The sequence dimensions of a graph's arrays, for a ``seq`` axis of ``axis_size`` devices.

    Attributes:
      max_length: The longest sequence in jdml's attention; 0 if the graph has no such attention.
      max_length_line: ``file:line`` of that attention call.
      kernels: The attention kernel calls, keyed by their first result.
    """

    def __init__(self, graph: DataflowGraph, axis_size: int) -> None:
        self.graph, self.axis_size = graph, axis_size
        self._dim_groups = graph.get_dim_groups()
        self.kernels = {node.results[0]: node for node in graph.nodes if node.kind is OpKind.KERNEL}
        # The marked dims, each with the number of sequences that it holds: B for [B × sequence].
        self._outer_sizes: dict[_DimKey, int] = {}
        self.max_length, self.max_length_line = 0, ""
        for node, dim in self._find_attention_dims():
            if graph.sizes[dim] > self.max_length:
                self.max_length, self.max_length_line = graph.sizes[dim], node.line
        self._mark_all()

    def find_sharded_dim(self, array: GraphArray, op: MatmulOp | None = None) -> int | None:
        """Returns the index of the dim of ``array`` that ``seq`` shards, or None.

        If ``op`` is given, the answer holds while that operation runs. A matmul of two sequences,
        such as a query block and all keys, is sharded along the longer sequence.
        """
        arrays: tuple[GraphArray, ...] = (array,)
        if op is not None and op.kind == "dot" and op.result not in self.kernels:
            arrays = op.arrays
        keys = [[self._key(x.dims[i]) for i in self.find_shardable_dims(x)] for x in arrays]
        longest = max(
            (key for array_keys in keys for key in array_keys), key=lambda x: x[1], default=None
        )
        if longest is None or any(array_keys.count(longest) > 1 for array_keys in keys):
            return None
        if op is not None and longest in map(self._key, op.unshardable_dims):
            return None
        return next((i for i, dim in enumerate(array.dims) if self._key(dim) == longest), None)

    def find_dims(self, array: GraphArray) -> list[int]:
        """Returns the indices of the sequence dims of ``array``."""
        return [i for i, dim in enumerate(array.dims) if self.is_marked(dim)]

    def find_shardable_dims(self, array: GraphArray) -> list[int]:
        """Returns the indices of the sequence dims whose length is divisible by the axis size."""
        return [
            i for i in self.find_dims(array) if self.get_length(array.dims[i]) % self.axis_size == 0
        ]

    def is_sharded(self, op: MatmulOp) -> bool:
        """Checks whether the work of ``op`` is partitioned over ``seq``."""
        return any(map(self.find_dims, op.arrays)) and not op.unshardable_dims

    def is_marked(self, dim: DimId) -> bool:
        """Checks whether ``dim`` is a sequence dim."""
        return self._key(dim) in self._outer_sizes

    def get_length(self, dim: DimId) -> int:
        """Returns the length of each sequence in a sequence dim: T for ``[B × T]``."""
        return self.graph.sizes[dim] // self._outer_sizes[self._key(dim)]

    def get_padding_factor(self, op: MatmulOp) -> float:
        """Returns the ratio of the work of ``op`` on padded shards to the work without padding."""
        return 1.0

    def exchanges_heads(self, kernel: GraphNode) -> bool:
        """Checks whether all-to-alls reshard an attention kernel from its sequence to its heads."""
        return True

    def find_unfused_attention(self) -> GraphNode | None:
        """Returns a user-written matmul with a full [sequence, sequence] operand, if any."""

        def is_score_matrix(array: GraphArray) -> bool:
            lengths = [array.shape[i] for i in self.find_dims(array)]
            return lengths.count(self.max_length) > 1 and array in self.graph.from_weights

        for node in self.graph.nodes:
            uses_scores = node.kind is OpKind.MATMUL and any(map(is_score_matrix, node.operands))
            if uses_scores and not any(
                QUERY_BLOCKS_SCOPE in get_name_stack(x) for x in node.equations
            ):
                return node
        return None

    def _key(self, dim: DimId) -> _DimKey:
        return self._dim_groups.group_by_dim[dim], self.graph.sizes[dim]

    def _mark_all(self) -> None:
        for _, dim in self._find_attention_dims():
            self._outer_sizes[self._key(dim)] = 1
        self._propagate()

    def _find_attention_dims(self) -> Iterator[tuple[GraphNode, DimId]]:
        """Yields the sequence dims of jdml's attention calls, where the analysis starts."""
        for node in self.graph.nodes:
            if node.kind is OpKind.KERNEL:
                for array in filter(is_sequence_sharded, (*node.operands, *node.results)):
                    yield node, array.dims[len(node.params["axes"])]
            elif (
                node.name == "link"
                and get_equation_params(node.equations[-1]).get("name") == QUERY_BLOCKS_SCOPE
            ):
                yield node, node.results[0].dims[-2]

    def _propagate(self) -> None:
        """Propagates the marks forward and backward until a fixed point is reached."""
        num_marked = 0
        while num_marked < len(self._outer_sizes):
            num_marked = len(self._outer_sizes)
            for node, rule in (*self._rules, *reversed(self._rules)):
                rule(node)

    @functools.cached_property
    def _rules(self) -> list[tuple[GraphNode, Callable[[GraphNode], None]]]:
        """The nodes that start new dimension groups, each with its rule."""
        return [(node, rule) for node in self.graph.nodes if (rule := self._get_rule(node))]

    def _get_rule(self, node: GraphNode) -> Callable[[GraphNode], None] | None:
        if node.name in ("concatenate", "pad", "slice", "split"):
            return self._propagate_slice
        if node.name == "reshape":
            return self._propagate_reshape
        if node.name == "rows":  # It stacks the outputs of a scan.
            return self._propagate_scan
        return self._propagate_convolution if node.kind is OpKind.CONVOLUTION else None

    def _mark(self, dim: DimId, outer: int = 1) -> None:
        """Marks ``dim`` as ``outer`` sequences, unless it is marked or they have length 1."""
        if self.graph.sizes[dim] > outer:
            self._outer_sizes.setdefault(self._key(dim), outer)

    def _mark_together(self, dims: tuple[DimId, ...]) -> None:
        """Marks all ``dims`` if one of them is known to hold a single sequence."""
        if any(self._outer_sizes.get(self._key(dim)) == 1 for dim in dims):
            for dim in dims:
                self._mark(dim)

    def _propagate_slice(self, node: GraphNode) -> None:
        """Marks slices and concatenations of a sequence, such as joined text and image tokens."""
        arrays = [x for x in (*node.operands, *node.results) if x.dims]
        for dims in zip(*(x.dims for x in arrays if self.graph.depends_on_batch(x)), strict=True):
            self._mark_together(dims)

    def _propagate_scan(self, node: GraphNode) -> None:
        self._mark_together(tuple(x.dims[0] for x in (*node.params["stacked"], *node.results)))

    def _propagate_convolution(self, node: GraphNode) -> None:
        input_order, _, result_order = node.params["dimension_numbers"]
        for i, window in enumerate(describe_convolution(node).spatial_dims, start=2):
            if window.splits_output:
                dims = node.operands[0].dims[input_order[i]], node.results[0].dims[result_order[i]]
                self._mark_together(dims)

    def _propagate_reshape(self, node: GraphNode) -> None:
        # The dims of an empty array have no place in the flattened array.
        if node.params.get("dimensions") is None and node.results[0].size:
            self._mark_reshaped(node.operands[0], node.results[0])
            self._mark_reshaped(node.results[0], node.operands[0])

    def _mark_reshaped(self, source: GraphArray, target: GraphArray) -> None:
        """Marks the first shardable dim of ``target`` that overlaps a sequence dim of ``source``.

        Does nothing if ``target`` already has a mark. Scanned dims are skipped, so a scan over
        chunks is sharded within each chunk. Two ``DimSpan`` objects overlap by the factor
        ``min(ends) / max(starts)``, which must be a multiple of the axis size.
        """
        if self.find_dims(target):
            return
        for i in self.find_shardable_dims(source):
            seq_end = get_dim_spans(source.shape)[i].end
            seq_start = seq_end // self.get_length(source.dims[i])
            for dim, (start, end) in zip(target.dims, get_dim_spans(target.shape), strict=True):
                is_divisible = min(end, seq_end) % (max(start, seq_start) * self.axis_size) == 0
                if is_divisible and self._key(dim) not in self._scanned_keys:
                    self._mark(dim, max(seq_start // start, 1))
                    break

    @functools.cached_property
    def _scanned_keys(self) -> set[_DimKey]:
        """The dims that scans iterate over."""
        # A "row" node slices a scan's stacked input, and a "rows" node stacks its output.
        stacked = [x.operands[0] for x in self.graph.nodes if x.name == "row"]
        stacked += [x.results[0] for x in self.graph.nodes if x.name == "rows"]
        return {self._key(array.dims[0]) for array in stacked}
