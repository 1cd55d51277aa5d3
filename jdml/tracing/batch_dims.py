"""Follows the samples from the batch through the operations that change their dim.

The graph joins dims of one size. A model also concatenates two batches, slices or tiles one, or
merges it with time, and its samples then lie in a dim of another size. This pass marks such dims,
in the order of the program. A mark holds for all dims that are joined with the marked one.
"""

import math
from collections.abc import Iterable

from jdml.tracing.graph import DataflowGraph, DimId, ExampleLayout, GraphArray, GraphNode
from jdml.tracing.primitives import OpKind


def mark_batch_dims(graph: DataflowGraph, batch_dims: Iterable[DimId]) -> None:
    """Fills ``graph.samples``, starting from these dims of the batch."""
    for dim in batch_dims:
        graph.example_layouts[graph.find_root(dim)] = ExampleLayout(1, graph.sizes[dim])
    marker = _BatchDimMarker(graph)
    for node in graph.nodes:
        if node.kind is not OpKind.ELEMENTWISE:  # which joins all of its dims
            marker.visit(node)


class _BatchDimMarker:
    def __init__(self, graph: DataflowGraph) -> None:
        self.graph = graph
        self.batch_sizes = {samples.count for samples in graph.example_layouts.values()}
        self.weight_dims = {graph.find_root(dim) for weight in graph.weights for dim in weight.dims}

    def visit(self, node: GraphNode) -> None:
        if node.name == "reshape":
            self._visit_reshape(node)
        elif node.name == "concatenate":
            self._visit_concatenate(node)
        elif node.name in ("row", "rows"):
            self._visit_scan(node)
        elif node.kind is OpKind.GATHER:
            self._visit_gather(node)
        elif node.kind is OpKind.SCATTER:
            self._visit_scatter(node)
        elif node.name in ("slice", "split", "dynamic_slice", "pad", "tile", "rev", "top_k"):
            self._visit_same_position(node, may_resize=True)
        elif node.kind in (OpKind.ALONG_DIM, OpKind.SHARD_MAP, OpKind.OPAQUE, OpKind.UNKNOWN):
            self._visit_same_position(node, may_resize=False)

    def _mark(self, dim: DimId, layout: ExampleLayout) -> None:
        # The gradient of a weight that was concatenated with the batch is a slice of the samples.
        root = self.graph.find_root(dim)
        if self.graph.sizes[dim] > 1 and root not in self.weight_dims:
            self.graph.example_layouts.setdefault(root, layout)

    def _get_layouts(self, array: GraphArray) -> dict[int, ExampleLayout]:
        """The array's samples, by the position of their dim."""
        found = {i: self.graph.get_example_layout(dim) for i, dim in enumerate(array.dims)}
        return {i: samples for i, samples in found.items() if samples is not None}

    def _visit_same_position(self, node: GraphNode, may_resize: bool) -> None:
        """The samples keep their position. For an opaque operation this is a guess by size."""
        for operand in node.operands:
            for position, samples in self._get_layouts(operand).items():
                period = operand.shape[position] // samples.outer
                for result in (x for x in node.results if position < len(x.dims)):
                    size = result.shape[position]
                    if size != operand.shape[position] and not may_resize:
                        continue
                    if size % period == 0:  # the same samples, more or less often
                        self._mark(result.dims[position], samples._replace(outer=size // period))
                    else:
                        self._mark(result.dims[position], ExampleLayout(1, size, samples.is_major))

    def _visit_concatenate(self, node: GraphNode) -> None:
        position, (result,) = node.params["dimension"], node.results
        parts = [self._get_layouts(operand).get(position) for operand in node.operands]
        marked = [samples for samples in parts if samples is not None]
        if not marked:
            return
        size, outer = result.shape[position], sum(samples.outer for samples in marked)
        period = node.operands[0].shape[position] // marked[0].outer
        if len(marked) == len(parts) and outer * period == size:
            self._mark(result.dims[position], marked[0]._replace(outer=outer))
        else:
            self._mark(result.dims[position], ExampleLayout(1, size, marked[0].is_major))

    def _visit_reshape(self, node: GraphNode) -> None:
        """Compares the ranges that samples and dims take in the index of the flattened array.

        In ``[time=5, batch=8, width]`` the samples take the range from 5 to 40. The first dim of
        ``[40, width]`` takes that from 1 to 40, so it holds them with ``outer = 5``.
        """
        operand, (result,) = node.operands[0], node.results
        marked, ranges, start = self._get_layouts(operand), [], 1
        for position in node.params.get("dimensions") or range(len(operand.dims)):
            if samples := marked.get(position):
                first = start * samples.outer
                ranges.append((first, first * samples.count, samples.is_major))
            start *= operand.shape[position]
        for position, dim in enumerate(result.dims):
            start = math.prod(result.shape[:position])
            end = start * result.shape[position]
            overlaps = [
                (max(first, start), min(last, end), is_major and first >= start)
                for first, last, is_major in ranges
                if min(last, end) > max(first, start)
            ]
            if overlaps:
                count = math.prod(last // first for first, last, _ in overlaps)
                is_major = any(is_major for *_, is_major in overlaps)
                self._mark(dim, ExampleLayout(overlaps[0][0] // start, count, is_major))

    def _visit_scan(self, node: GraphNode) -> None:
        """A scan over groups of samples, as in ``jax.lax.map(batch_size=...)``."""
        (result,) = node.results
        stacked = node.operands if node.name == "row" else node.params["stacked"]
        groups = next(filter(None, (self._get_layouts(array).get(0) for array in stacked)), None)
        if groups is None:
            return
        if node.name == "rows":
            self._mark(result.dims[0], groups)
            return
        for position, samples in self._get_layouts(result).items():  # the body sees only one group
            if not samples.is_major:
                root = self.graph.find_root(result.dims[position])
                self.graph.example_layouts[root] = samples._replace(is_major=True, is_group=True)

    def _visit_gather(self, node: GraphNode) -> None:
        """Rows that are picked from the samples are samples, also by indices that are constants."""
        operand, indices = node.operands
        indexed = node.params["dimension_numbers"].start_index_map
        picks_samples = not self._get_layouts(operand).keys().isdisjoint(indexed)
        if picks_samples and len(indices.dims) > 1 and not self._get_layouts(indices):
            self._mark(indices.dims[0], ExampleLayout(1, indices.shape[0]))

    def _visit_scatter(self, node: GraphNode) -> None:
        """Sums of messages, one for each node of a graph, have the size of a leaf of the batch."""
        (result,), updates = node.results, node.operands[2]
        indexed = node.params["dimension_numbers"].scatter_dims_to_operand_dims
        # Rows only: a count for each class or expert may have the batch's size by chance.
        # So may the positions within each sample, into which the gradient of a sort is scattered.
        is_batched = bool(node.params["dimension_numbers"].operand_batching_dims)
        is_rows = len(indexed) == 1 and len(result.dims) > 1 and not is_batched
        if is_rows and self._get_layouts(updates) and result.shape[indexed[0]] in self.batch_sizes:
            self._mark(result.dims[indexed[0]], ExampleLayout(1, result.shape[indexed[0]]))
