"""Traces the dims of a dataflow graph back through the operations that change their size.

Each dim of each array has its own id. The graph merges these ids at two levels, into roots and into
groups. Dims of size 1 are never merged.

A batch dim gets a new root when the batch is reshaped, sliced, concatenated or shuffled. This
module records the old roots as the *sources* of the new one::

    both = jnp.concatenate([a, b])   # dim 0 is resized from dim 0 of a and of b
    sample = data[indices]           # dim 0 is gathered from dim 0 of data
"""

import collections
import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.tracing.dim_links import get_indexed_dims
from jdml.tracing.dim_rules import get_dim_spans
from jdml.tracing.primitives import OpKind

_RESIZING_PRIMITIVES = ("concatenate", "slice", "split", "dynamic_slice", "pad", "tile", "rev")

DimsKey = tuple[DimId | None, ...]
"""The root of each dim of an array; None for size 1."""


def get_dims_key(graph: DataflowGraph, array: GraphArray) -> DimsKey:
    """Returns a key that is equal for arrays whose dims match, such as a weight and its update."""
    return tuple(graph.find_root(dim) if graph.sizes[dim] > 1 else None for dim in array.dims)


class DimSources:
    """The sources of a graph's dims, and the evidence on which of them may be batch dims.

    An array's *leading dim* is its first dim that is not skipped. It is dim 0, except in an array
    such as ``x[time, batch]`` under a scan over time.

    Args:
      graph: The graph of a step.
      params: The arrays that are known to be weights, or an optimizer's state.
      known_dims: Argument → batch dim or None, where already known, as from ``sample_dims=``.

    Attributes:
      known_batch_roots: The batch dims in ``known_dims``, and the dims resized from them.
      unbatched_arguments: The arguments that have None in ``known_dims``.
      skipped_roots: The dims that a scan or convolution runs along, or before a known batch dim.
      leading_root_by_argument: The leading dim of each argument.
      leading_roots: Those leading dims, and the dims resized from them.
      trailing_groups: The dims after an argument's leading dim, such as d in ``x[batch, d]``.
      single_row_arguments: The arguments of a shape such as ``[1, d]``, except for ``params``.
      table_roots: The dims that a gather indexes, such as the rows in ``table[ids]``.
      random_arrays, random_roots: The results of random number generation, and their dims.
    """

    def __init__(
        self,
        graph: DataflowGraph,
        params: Collection[GraphArray],
        known_dims: Mapping[GraphArray, int | None],
    ) -> None:
        self._graph = graph
        self.known_dims = known_dims
        self.skipped_roots = set(map(graph.find_root, graph.unshardable_dims))
        self.known_batch_roots: set[DimId] = set()
        self.unbatched_arguments: set[GraphArray] = set()
        for argument, position in known_dims.items():
            if position is None:
                self.unbatched_arguments.add(argument)
            else:
                self.known_batch_roots.add(graph.find_root(argument.dims[position]))
                self.skipped_roots.update(map(graph.find_root, argument.dims[:position]))
        self.skipped_roots -= self.known_batch_roots

        self.leading_root_by_argument: dict[GraphArray, DimId] = {}
        self.trailing_groups: set[DimId] = set()
        self.single_row_arguments: set[GraphArray] = set()
        for argument in graph.scope.arguments:
            self._add_argument(argument, is_param=argument in params)
        self.leading_roots = set(self.leading_root_by_argument.values())

        self.table_roots: set[DimId] = set()
        self.random_arrays: list[GraphArray] = []
        self.random_roots: set[DimId] = set()
        self._resized_from: dict[DimId, set[DimId]] = collections.defaultdict(set)
        self._gathered_from: dict[DimId, set[DimId]] = collections.defaultdict(set)
        for node in graph.nodes:
            self._add_node(node)

    def find_leading_dim(self, array: GraphArray) -> int | None:
        """Returns the position of the first dim that is not skipped."""
        for position, dim in enumerate(array.dims):
            if self._graph.find_root(dim) not in self.skipped_roots:
                return position
        return None

    def choose_likely_batch_dim(self, dims: list[DimId]) -> DimId:
        """Prefers a known batch dim, then an argument's leading dim, then the first of ``dims``."""
        for dim in dims:
            if self._graph.find_root(dim) in self.known_batch_roots:
                return dim
        # The graph cannot follow a dim of size 1, so it may come from any single row.
        if self._graph.sizes[dims[0]] == 1 and self.single_row_arguments:
            return dims[0]
        leading = (dim for dim in dims if self._graph.find_root(dim) in self.leading_roots)
        return next(leading, dims[0])

    def trace_back(
        self,
        dims: Iterable[DimId],
        stop_groups: Collection[DimId] = (),
        through_gathers: bool = False,
    ) -> set[DimId]:
        """Returns the roots of ``dims`` and all their sources, stopping at ``stop_groups``."""
        group_by_dim = self._graph.get_dim_groups().group_by_dim
        reached = set(map(self._graph.find_root, dims))
        stack = list(reached)
        while stack:
            root = stack.pop()
            sources = self._resized_from[root]
            if through_gathers:
                sources = sources | self._gathered_from[root]
            for source in sources - reached:
                if group_by_dim[source] not in stop_groups:
                    reached.add(source)
                    stack.append(source)
        return reached

    def find_index_roots(self, roots: set[DimId]) -> set[DimId]:
        """Returns the roots of ``ids`` for each ``table[ids]`` that indexes one of ``roots``."""
        return {indices for indices, tables in self._gathered_from.items() if tables & roots}

    def _add_argument(self, argument: GraphArray, is_param: bool) -> None:
        position = self.find_leading_dim(argument)
        if position is None:
            return
        self.leading_root_by_argument[argument] = self._graph.find_root(argument.dims[position])
        leading, *trailing = self._graph.get_dim_groups().get_groups(argument)[position:]
        self.trailing_groups |= set(trailing) - {leading}
        if argument.shape[position] == 1 and len(argument.shape) > 1 and not is_param:
            self.single_row_arguments.add(argument)

    def _add_node(self, node: GraphNode) -> None:
        if node.name == "reshape":
            self._add_reshape(node)
        elif node.name in _RESIZING_PRIMITIVES:
            for operand, result in itertools.product(node.operands, node.results):
                for source, dim in zip(operand.dims, result.dims, strict=False):
                    self._add_resize(source, dim)
        elif node.kind is OpKind.GATHER:
            self._add_gather(node)
        elif node.kind is OpKind.RANDOM:
            self.random_arrays += node.results
            self.random_roots.update(map(self._graph.find_root, node.results[0].dims))

    def _add_gather(self, node: GraphNode) -> None:
        """Records the rows of ``table`` as the source of the dims of ``ids`` in ``table[ids]``."""
        table, ids = node.operands
        indexed_positions = get_indexed_dims(node.equations[-1])
        if not indexed_positions:
            return
        table_root = self._graph.find_root(table.dims[indexed_positions[0]])
        for dim in ids.dims[:-1]:  # In lax.gather, the last dim holds the coordinates of one index.
            self._gathered_from[self._graph.find_root(dim)].add(table_root)
            self.table_roots.add(table_root)

    def _add_reshape(self, node: GraphNode) -> None:
        """Gives each new dim at most one source: ``[batch × time]`` comes from ``batch`` alone."""
        new_dims_by_source = collections.defaultdict(list)
        for position, new_dim in enumerate(node.results[0].dims):
            old_dims = self._drop_skipped(_find_overlapping_dims(node, position))
            if old_dims:
                source = self.choose_likely_batch_dim(old_dims)
                new_dims_by_source[source].append(new_dim)
        for source, new_dims in new_dims_by_source.items():
            for new_dim in self._select_continuing_dims(source, new_dims):
                self._add_resize(source, new_dim)

    def _select_continuing_dims(self, source: DimId, new_dims: list[DimId]) -> list[DimId]:
        """Selects the new dim that restores an earlier size of ``source``, or else all of them."""
        # In [8, 5] → [40] → [8, 5], only the 8 continues the batch. In [8] → [2, 4], both dims do.
        sizes = self._graph.sizes
        earlier_sizes = {sizes[root] for root in self.trace_back([source])}
        for dim in self._drop_skipped(new_dims):
            if sizes[dim] in earlier_sizes:
                return [dim]
        return new_dims

    def _drop_skipped(self, dims: Iterable[DimId]) -> list[DimId]:
        return [dim for dim in dims if self._graph.find_root(dim) not in self.skipped_roots]

    def _add_resize(self, source: DimId, dim: DimId) -> None:
        """Records that ``dim`` comes from ``source``, and inherits what is known about it."""
        source_root = self._graph.find_root(source)
        root = self._graph.find_root(dim)
        self._resized_from[root].add(source_root)
        if source_root in self.leading_roots:
            self.leading_roots.add(root)
        can_be_batch = root not in self.skipped_roots and self._graph.sizes[root] > 1
        if source_root in self.known_batch_roots and can_be_batch:
            self.known_batch_roots.add(root)


def _find_overlapping_dims(node: GraphNode, position: int) -> Iterator[DimId]:
    """Yields the dims of a reshape's operand that form the result's dim at ``position``."""
    operand = node.operands[0]
    start, end = get_dim_spans(node.results[0].shape)[position]
    old_spans = get_dim_spans(operand.shape, node.params["dimensions"])
    for old_position, (old_start, old_end) in enumerate(old_spans):
        overlaps = max(old_start, start) < min(old_end, end)
        are_both_first = old_position == position == 0  # A batch of size 1 has an empty span.
        if overlaps or are_both_first:
            yield operand.dims[old_position]
