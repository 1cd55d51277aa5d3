"""Finds the spatial dim of a convolutional model that the ``seq`` axis shards.

Its elements are called *rows*, whether they are an image's, a volume's slices or a signal's time
steps. The analysis starts at the largest convolution, tries each of its spatial dims, and keeps the
one that divides the work best. It follows that dim like a sequence (``sequence_dims``), and also
through operations that change its size::

    x = conv(images)                      # [B, H, W, C]: dim 1 is marked
    y = max_pool(x, (2, 2), (2, 2))       # [B, H / 2, W / 2, C]: dim 1 is marked
    z = attention(y.reshape(B, -1, C))    # [B, H × W / 4, C]: dim 1 is marked

Rows are sharded even if the devices do not divide them, unless there are fewer rows than devices.
The result only decides on sharding constraints, so a wrong guess cannot change a value.
"""

import functools
import math
from collections.abc import Callable

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode, MatmulOp
from jdml.compiler.gradient_passes.auto_sharding.sequence_dims import SequenceDims
from jdml.tracing.dim_links import get_indexed_dims
from jdml.tracing.dim_rules import get_dim_spans
from jdml.tracing.primitives import OpKind

_MIN_CONVOLUTION_SHARE = 0.1
"""A model is convolutional if convolutions compute this share of its layers' results."""

_MIN_GAIN = 1.02
"""A later spatial dim must save this factor of work, since the first has contiguous shards."""

_KEEP_POSITIONS = ("dynamic_slice", "dynamic_update_slice", "rev", "tile")
"""The operations besides slices and windows in which each dim keeps its place."""


def find_position_dims(graph: DataflowGraph, axis_size: int) -> SequenceDims | None:
    """Returns the dims that ``seq`` shards: the rows, or attention's sequence, or None."""
    sequence = SequenceDims(graph, axis_size)
    if _list_convolutions(graph) and (not sequence.max_length or is_convolutional(graph)):
        rows = SpatialDims(graph, axis_size)
        if rows.largest_array is not None:
            return rows
    return sequence if sequence.max_length else None


def is_convolutional(graph: DataflowGraph) -> bool:
    """Checks whether convolutions matter, unlike the patch embedding of a vision transformer."""
    total = convolved = 0
    for op in graph.matmuls:
        # Only layers count, so that fused attention and stored scores give the same answer.
        if op.flops and any(map(graph.is_weight, op.operands.values())):
            total += op.repeats * op.result.size
            convolved += op.repeats * op.result.size if op.kind == "convolution" else 0
    return convolved > _MIN_CONVOLUTION_SHARE * total


def is_sequence_model(sequence: SequenceDims) -> bool:
    """Checks whether attention's sequence can be sharded, and is a dim of all convolutions.

    This holds for a Conformer. In a U-Net, the sequence is a flattened image, and so is longer.
    """
    length = sequence.max_length
    if not length or length % sequence.axis_size or sequence.find_unfused_attention():
        return False
    results = [node.results[0] for node in _list_convolutions(sequence.graph)]
    lengths = (result.shape[i] for result in results for i in sequence.find_dims(result))
    return all(map(sequence.find_dims, results)) and length <= max(lengths, default=length)


class SpatialDims(SequenceDims):
    """The rows of a graph's arrays, for a ``seq`` axis of ``axis_size`` devices.

    Attention continues on the rows if they become its sequence. Attention that has nothing to do
    with them, as in a text encoder, has its own sequence sharded.
    """

    def find_dims(self, array: GraphArray) -> list[int]:
        """Returns the indices of the dims of ``array`` that have enough rows to be sharded."""
        row_dims = self.find_row_dims(array)
        return [i for i in row_dims if self.get_length(array.dims[i]) >= self.axis_size]

    def find_shardable_dims(self, array: GraphArray) -> list[int]:
        return self.find_dims(array)

    def find_row_dims(self, array: GraphArray) -> list[int]:
        """Returns the indices of the dims of ``array`` that hold rows, however few."""
        return super().find_dims(array)

    def get_padding_factor(self, op: MatmulOp) -> float:
        lengths = [self.get_length(x.dims[i]) for x in op.arrays for i in self.find_dims(x)]
        shortest = min(lengths, default=self.axis_size)
        return math.ceil(shortest / self.axis_size) * self.axis_size / shortest

    def exchanges_heads(self, kernel: GraphNode) -> bool:
        """False for attention within each row or window, whose leading dims have the rows."""
        query = kernel.operands[0]
        leading_dims = (i for i in self.find_dims(query) if i < len(kernel.params["axes"]))
        return not any(self.get_length(query.dims[i]) % self.axis_size == 0 for i in leading_dims)

    def find_resampled_dims(self, node: GraphNode) -> tuple[DimId, ...]:
        """Returns the dims before and after an operation that resamples one, or else nothing.

        ``jax.image.resize`` multiplies by a constant matrix, or looks up constant indices.
        """
        if node.name == "dot_general":
            for matrix in filter(self._is_constant, node.operands):
                groups = self._dim_groups.get_groups(matrix)
                # A constant input of a layer, such as a grid's coordinates, is no such matrix.
                if len(groups) == 2 and self._feature_groups.isdisjoint(groups):
                    return matrix.dims
        elif node.kind in (OpKind.GATHER, OpKind.SCATTER):
            table, indices = node.operands[:2]
            indexed = get_indexed_dims(node.equations[-1])
            if len(indexed) == 1 and len(indices.dims) == 2 and self._is_constant(indices):
                return table.dims[indexed[0]], indices.dims[0]
        return ()

    @functools.cached_property
    def largest_array(self) -> GraphArray | None:
        """The largest input with sharded rows, or else the largest activation, or None."""
        activations = (node.results[0] for node in _list_convolutions(self.graph))
        for arrays in (self.graph.batch, activations):
            if sharded := list(filter(self.find_dims, arrays)):
                return max(sharded, key=lambda array: array.size)
        return None

    def _is_constant(self, array: GraphArray) -> bool:
        return array not in self.graph.from_weights and not self.graph.depends_on_samples(array)

    @functools.cached_property
    def _feature_groups(self) -> set[DimId]:
        """The dimension groups of the layers' kernels."""
        operands = (array for op in self.graph.matmuls for array in op.operands.values())
        kernels = filter(self.graph.is_weight, operands)
        return {group for kernel in kernels for group in self._dim_groups.get_groups(kernel)}

    def _mark_all(self) -> None:
        convolutions = _list_convolutions(self.graph)
        # A model can have several towers, which share no spatial dim.
        for node in sorted(convolutions, key=lambda node: -node.results[0].size):
            if not self.find_row_dims(node.results[0]):
                self._mark_best_dim(node)
        for node, dim in self._find_attention_dims():
            if not self.find_row_dims(node.operands[0]):
                self._mark(dim)
                self._propagate()

    def _mark_best_dim(self, convolution: GraphNode) -> None:
        """Marks the spatial dim of a convolution's result that leaves a device the least work."""
        marks_before = self._outer_sizes
        best_marks = marks_before
        least_work = math.inf
        _, _, result_order = convolution.params["dimension_numbers"]
        spatial_dims = (convolution.results[0].dims[position] for position in result_order[2:])
        for dim in (dim for dim in spatial_dims if self.graph.sizes[dim] >= self.axis_size):
            self._outer_sizes = dict(marks_before)
            self._mark(dim)
            self._propagate()
            work = self._count_local_work()
            if work * _MIN_GAIN < least_work:
                best_marks = self._outer_sizes
                least_work = work
        self._outer_sizes = best_marks

    def _count_local_work(self) -> float:
        """Returns a device's FLOPs, including those for the padding of uneven shards."""
        work = 0.0
        for op in self.graph.matmuls:
            is_sharded = self.is_sharded(op)
            work += op.flops * (self.get_padding_factor(op) / self.axis_size if is_sharded else 1)
        return work

    def _get_rule(self, node: GraphNode) -> Callable[[GraphNode], None] | None:
        if node.kind is OpKind.WINDOW or node.name in _KEEP_POSITIONS:
            return self._propagate_slice
        if node.kind in (OpKind.MATMUL, OpKind.GATHER, OpKind.SCATTER):
            return self._propagate_resampling
        if node.kind is OpKind.ALONG_DIM and node.name not in ("fft", "top_k", "approx_top_k"):
            return self._propagate_slice
        return super()._get_rule(node)

    def _propagate_slice(self, node: GraphNode) -> None:
        arrays = [x for x in (*node.operands, *node.results) if x.dims]
        # The gradient of a convolution reverses its kernel, which has no rows.
        if not self.graph.is_weight(node.results[0]):
            for dims in zip(*(array.dims for array in arrays), strict=False):
                self._mark_together(dims)

    def _propagate_convolution(self, node: GraphNode) -> None:
        image, kernel = node.operands
        image_order, kernel_order, result_order = node.params["dimension_numbers"]
        other, other_order = node.results[0], result_order
        if _is_kernel_gradient(self.graph, node):
            other, other_order = kernel, kernel_order
        for i, j in zip(image_order[2:], other_order[2:], strict=True):
            self._mark_together((image.dims[i], other.dims[j]))

    def _propagate_resampling(self, node: GraphNode) -> None:
        self._mark_together(self.find_resampled_dims(node))

    def _mark_reshaped(self, source: GraphArray, target: GraphArray) -> None:
        """Marks the dim whose leading factor the rows are, or are after the batch."""
        if self.find_row_dims(target):
            return
        for i in self.find_row_dims(source):
            # The product of the sizes before the rows, and before each dim of the target.
            rows_start = math.prod(source.shape[: i + 1]) // self.get_length(source.dims[i])
            for dim, (start, _) in zip(target.dims, get_dim_spans(target.shape), strict=True):
                is_batch_dim = self._dim_groups.group_by_dim[dim] in self._dim_groups.batch
                follows_batch = is_batch_dim and rows_start % start == 0
                is_scanned = self._key(dim) in self._scanned_keys
                if (start == rows_start or follows_batch) and not is_scanned:
                    self._mark(dim, outer=rows_start // start)


def _is_kernel_gradient(graph: DataflowGraph, convolution: GraphNode) -> bool:
    """Checks whether a convolution's second operand is an image, and its result a window."""
    kernel, result = convolution.operands[1], convolution.results[0]
    _, kernel_order, result_order = convolution.params["dimension_numbers"]
    window_size = math.prod(kernel.shape[i] for i in kernel_order[2:])
    num_pixels = math.prod(result.shape[i] for i in result_order[2:])
    return window_size > num_pixels and not graph.is_weight(kernel)


def _list_convolutions(graph: DataflowGraph) -> list[GraphNode]:
    """Returns the convolutions that compute an image, or its gradient."""
    nodes = (node for node in graph.nodes if node.kind is OpKind.CONVOLUTION)
    return [node for node in nodes if not _is_kernel_gradient(graph, node)]
