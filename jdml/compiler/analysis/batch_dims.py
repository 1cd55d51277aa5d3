"""Finds the batch dims of a dataflow graph: the dims that index the examples of the batch.

The graph already joins corresponding dims of equal size, and a mark on one dim applies to all dims
joined with it. But a model can also concatenate, slice, tile or reshape the batch dim, which
changes its size. This analysis follows those operations in program order, and marks each new batch
dim with an ``ExampleOrder``: the dim cycles ``outer`` times through ``count`` examples::

    x                                 # [8, 5, d]    dim 0: outer=1, count=8
    jnp.concatenate([x, x])           # [16, 5, d]   dim 0: outer=2, count=8
    x.swapaxes(0, 1).reshape(40, d)   # [40, d]      dim 0: outer=5, count=8

If the batch is reshaped to ``[groups, group_size]``, both are batch dims, but only the first is
*major* (``is_major``).

An unknown primitive is assumed to preserve a batch dim if its result has the same size at the same
position. ``jdml.compiler.analysis.trace`` runs the analysis on every graph that it builds.
"""

import math
from collections.abc import Iterable

from jdml.compiler.analysis.graph import DataflowGraph, DimId, ExampleOrder, GraphArray, GraphNode
from jdml.compiler.analysis.pallas_grids import PALLAS_CALL
from jdml.tracing.dim_links import get_indexed_dims
from jdml.tracing.dim_rules import get_dim_spans
from jdml.tracing.primitives import CUSTOM_PARTITIONING, OpKind

_DECLARING_KERNELS = (PALLAS_CALL, CUSTOM_PARTITIONING)


def mark_batch_dims(graph: DataflowGraph, batch_dims: Iterable[DimId]) -> None:
    """Fills in ``graph.example_layouts``, starting from the batch dims of the arguments."""
    for dim in batch_dims:
        graph.example_layouts[graph.find_root(dim)] = ExampleOrder(1, graph.sizes[dim])
    BatchDimMarker(graph, graph.example_layouts).run()


def mark_drawn_samples(graph: DataflowGraph, samples: dict[GraphArray, int]) -> None:
    """Makes the given dim of each random array a batch dim in the graph's dimension groups."""
    layouts = dict(graph.example_layouts)
    for array, position in samples.items():
        root = graph.find_root(array.dims[position])
        layouts.setdefault(root, ExampleOrder(1, array.shape[position]))
    BatchDimMarker(graph, layouts).run()
    graph.set_drawn_samples(samples, layouts)


class BatchDimMarker:
    """A visitor that propagates batch dims from the operands of a node to its results."""

    def __init__(self, graph: DataflowGraph, layouts: dict[DimId, ExampleOrder]) -> None:
        self.graph, self.layouts = graph, layouts
        self.batch_sizes = {layout.count for layout in layouts.values()}
        self.weight_dims = {graph.find_root(dim) for weight in graph.weights for dim in weight.dims}

    def run(self) -> None:
        """Adds the dims that derive from those in ``layouts`` to it."""
        for node in self.graph.nodes:
            # The graph has already joined all dims of an elementwise operation.
            if node.kind is not OpKind.ELEMENTWISE:
                self.visit(node)

    def visit(self, node: GraphNode) -> None:
        if node.name == "reshape":
            self._visit_reshape(node)
        elif node.name == "concatenate":
            self._visit_concatenate(node)
        elif node.name in ("row", "rows"):  # A scan slices an operand, or stacks a result.
            self._visit_scan(node)
        elif node.kind is OpKind.GATHER:
            self._visit_gather(node)
        elif node.kind is OpKind.SCATTER:
            self._visit_scatter(node)
        elif node.name in ("slice", "split", "dynamic_slice", "pad", "tile", "rev", "top_k"):
            self.visit_same_position(node, may_resize=True)
        elif node.name in _DECLARING_KERNELS and all(map(self._get_layouts, node.results)):
            pass  # The kernel has shown where the batch goes, so no guess is needed.
        elif node.kind in (OpKind.ALONG_DIM, OpKind.SHARD_MAP, OpKind.OPAQUE, OpKind.UNKNOWN):
            self.visit_same_position(node, may_resize=False)

    def _mark(self, dim: DimId, layout: ExampleOrder) -> None:
        """Marks a dim as a batch dim, unless it is marked already or has size 1."""
        # Never mark a dim of a weight. If the weight was concatenated with the batch, its gradient
        # is a slice along a batch dim, but it contains no examples.
        root = self.graph.find_root(dim)
        if self.graph.sizes[dim] > 1 and root not in self.weight_dims:
            self.layouts.setdefault(root, layout)

    def _get_layouts(self, array: GraphArray) -> dict[int, ExampleOrder]:
        """Returns the layout of each batch dim of the array, keyed by position in the shape."""
        roots = enumerate(map(self.graph.find_root, array.dims))
        return {i: self.layouts[root] for i, root in roots if root in self.layouts}

    def visit_same_position(self, node: GraphNode, may_resize: bool) -> None:
        """Marks the result dims that are at the same position as a batch dim of an operand.

        Unless ``may_resize`` is set, the sizes must match. For an opaque operation this is a guess.
        """
        for operand in node.operands:
            for position, layout in self._get_layouts(operand).items():
                period = operand.shape[position] // layout.outer
                for result in (x for x in node.results if position < len(x.dims)):
                    size = result.shape[position]
                    if size != operand.shape[position] and not may_resize:
                        continue
                    if size % period == 0:  # Only the number of cycles through the batch changes.
                        self._mark(result.dims[position], layout._replace(outer=size // period))
                    else:
                        self._mark(result.dims[position], ExampleOrder(1, size, layout.is_major))

    def _visit_concatenate(self, node: GraphNode) -> None:
        """Marks the concatenated dim; joining batches of equal size adds up their ``outer``."""
        position, (result,) = node.params["dimension"], node.results
        layouts = [self._get_layouts(operand).get(position) for operand in node.operands]
        marked = [layout for layout in layouts if layout is not None]
        if not marked:
            return
        size, outer = result.shape[position], sum(layout.outer for layout in marked)
        period = node.operands[0].shape[position] // marked[0].outer
        if len(marked) == len(layouts) and outer * period == size:
            self._mark(result.dims[position], marked[0]._replace(outer=outer))
        else:
            self._mark(result.dims[position], ExampleOrder(1, size, marked[0].is_major))

    def _visit_reshape(self, node: GraphNode) -> None:
        """Marks the result dims that overlap a batch dim of the operand.

        In ``[time=5, batch=8, width]``, the ``DimSpan`` of the batch is 5 to 40. The first dim of
        ``[40, width]`` spans 1 to 40, so it contains the batch with ``outer = 5``.
        """
        operand, (result,) = node.operands[0], node.results
        spans, ranges = get_dim_spans(operand.shape, node.params["dimensions"]), []
        for position, layout in self._get_layouts(operand).items():
            first = spans[position].start * layout.outer
            ranges.append((first, first * layout.count, layout.is_major))
        for dim, (start, end) in zip(result.dims, get_dim_spans(result.shape), strict=True):
            overlaps = [
                (max(first, start), min(last, end), is_major and first >= start)
                for first, last, is_major in sorted(ranges)
                if min(last, end) > max(first, start)
            ]
            if overlaps:
                count = math.prod(last // first for first, last, _ in overlaps)
                is_major = any(is_major for *_, is_major in overlaps)
                self._mark(dim, ExampleOrder(overlaps[0][0] // start, count, is_major))

    def _visit_scan(self, node: GraphNode) -> None:
        """Handles a scan over groups of examples, as in ``jax.lax.map(batch_size=...)``."""
        (result,) = node.results
        # A "row" node slices a scanned operand, and a "rows" node stacks the results.
        stacked = node.operands if node.name == "row" else node.params["stacked"]
        groups = next(filter(None, (self._get_layouts(array).get(0) for array in stacked)), None)
        if groups is None:
            return
        if node.name == "rows":
            self._mark(result.dims[0], groups)
            return
        # The body sees only one group, so the dim within the group becomes its main batch dim.
        for position, layout in self._get_layouts(result).items():
            if not layout.is_major:
                root = self.graph.find_root(result.dims[position])
                self.layouts[root] = layout._replace(is_major=True)

    def _visit_gather(self, node: GraphNode) -> None:
        """Marks the rows gathered from a batch dim as examples, even for constant indices."""
        operand, indices = node.operands
        indexed = get_indexed_dims(node.equations[-1])
        selects_examples = not self._get_layouts(operand).keys().isdisjoint(indexed)
        if selects_examples and len(indices.dims) > 1 and not self._get_layouts(indices):
            self._mark(indices.dims[0], ExampleOrder(1, indices.shape[0]))

    def _visit_scatter(self, node: GraphNode) -> None:
        """Marks the scattered dim if its size matches the batch dim of an argument.

        This covers graph neural networks, which sum the messages of edges into one row per node.
        """
        (result,), updates = node.results, node.operands[2]
        indexed = get_indexed_dims(node.equations[-1])
        # Require a scatter of entire rows, because other sizes can match by coincidence: the number
        # of classes or experts in a histogram, or the positions within an example into which the
        # gradient of a sort is scattered.
        is_batched = bool(node.params["dimension_numbers"].operand_batching_dims)
        scatters_rows = len(indexed) == 1 and len(result.dims) > 1 and not is_batched
        if (
            scatters_rows
            and self._get_layouts(updates)
            and result.shape[indexed[0]] in self.batch_sizes
        ):
            self._mark(result.dims[indexed[0]], ExampleOrder(1, result.shape[indexed[0]]))
