"""Follows the dims of a dataflow graph back through the operations that change their size.

The graph joins only dims of equal size, and a *root* represents each set of joined dims. A batch
dim gets a new root when the batch is reshaped, sliced, concatenated or shuffled::

    both = jnp.concatenate([a, b])   # dim 0 comes from dim 0 of a and of b
    drawn = data[indices]            # dim 0 is gathered from dim 0 of data
"""

import collections
import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Mapping

from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.tracing.primitives import OpKind

_RESIZING_PRIMITIVES = ("concatenate", "slice", "split", "dynamic_slice", "pad", "tile", "rev")

DimsKey = tuple[DimId | None, ...]
"""The root of each dim of an array; None for size 1."""


def get_dims_key(graph: DataflowGraph, array: GraphArray) -> DimsKey:
    """Returns a key that is equal for arrays whose dims are joined."""
    return tuple(graph.find_root(dim) if graph.sizes[dim] > 1 else None for dim in array.dims)


class DimSources:
    """The origins of a graph's dims. The arguments are those of ``BatchDetection``.

    Attributes:
      skipped: The roots that a scan or a convolution runs along, or that precede a known batch dim.
      leading_roots: Argument → the root of its *leading dim*, the first that is not skipped.
      leading: The roots that come from a leading dim.
      named: The roots that come from a known batch dim.
      trailing_groups: The dimension groups that come after the leading dim in some argument.
      indexed: The roots from which a gather selects.
      shared: The arguments that are known to have no batch dim.
      single_rows: The arguments other than parameters whose leading dim has size 1.
      draws, drawn: The random arrays, and their roots.
    """

    def __init__(
        self,
        graph: DataflowGraph,
        params: Collection[GraphArray],
        known_dims: Mapping[GraphArray, int | None],
    ) -> None:
        self._graph = graph
        self.known_dims = known_dims
        self.skipped = set(map(graph.find_root, graph.unshardable_dims))
        self.named: set[DimId] = set()
        self.shared: set[GraphArray] = set()
        for argument, position in known_dims.items():
            if position is None:
                self.shared.add(argument)
            else:
                self.named.add(graph.find_root(argument.dims[position]))
                self.skipped.update(map(graph.find_root, argument.dims[:position]))
        self.skipped -= self.named

        self.leading_roots: dict[GraphArray, DimId] = {}
        self.trailing_groups: set[DimId] = set()
        self.single_rows: set[GraphArray] = set()
        for argument in graph.scope.arguments:
            self._add_argument(argument, is_param=argument in params)
        self.leading = set(self.leading_roots.values())

        self.indexed: set[DimId] = set()
        self.draws: list[GraphArray] = []
        self.drawn: set[DimId] = set()
        self._resized_from: dict[DimId, set[DimId]] = collections.defaultdict(set)
        self._gathered_from: dict[DimId, set[DimId]] = collections.defaultdict(set)
        for node in graph.nodes:
            self._add_node(node)

    def find_leading_dim(self, array: GraphArray) -> int | None:
        """Returns the position of the first dim that is not skipped."""
        for position, dim in enumerate(array.dims):
            if self._graph.find_root(dim) not in self.skipped:
                return position
        return None

    def choose_leading(self, dims: list[DimId]) -> DimId:
        """Returns the named dim, or else the first that leads an argument, or else the first."""
        for dim in dims:
            if self._graph.find_root(dim) in self.named:
                return dim
        # The graph cannot follow a dim of size 1, so it may come from any single row.
        if self._graph.sizes[dims[0]] == 1 and self.single_rows:
            return dims[0]
        leading = (dim for dim in dims if self._graph.find_root(dim) in self.leading)
        return next(leading, dims[0])

    def follow(
        self, dims: Iterable[DimId], avoid: Collection[DimId] = (), with_gathers: bool = False
    ) -> set[DimId]:
        """Returns the roots of ``dims`` and their sources, stopping at the groups in ``avoid``."""
        group_by_dim = self._graph.get_dim_groups().group_by_dim
        reached = set(map(self._graph.find_root, dims))
        stack = list(reached)
        while stack:
            root = stack.pop()
            sources = self._resized_from[root]
            if with_gathers:
                sources = sources | self._gathered_from[root]
            new = [source for source in sources - reached if group_by_dim[source] not in avoid]
            reached.update(new)
            stack += new
        return reached

    def find_gathered(self, roots: set[DimId]) -> set[DimId]:
        """Returns the roots of the indices that select from ``roots``, such as a graph's edges."""
        return {indices for indices, tables in self._gathered_from.items() if tables & roots}

    def _add_argument(self, argument: GraphArray, is_param: bool) -> None:
        position = self.find_leading_dim(argument)
        if position is None:
            return
        self.leading_roots[argument] = self._graph.find_root(argument.dims[position])
        leading, *trailing = self._graph.get_dim_groups().get_groups(argument)[position:]
        self.trailing_groups |= set(trailing) - {leading}
        if argument.shape[position] == 1 and len(argument.shape) > 1 and not is_param:
            self.single_rows.add(argument)

    def _add_node(self, node: GraphNode) -> None:
        find_root = self._graph.find_root
        if node.name == "reshape":
            self._add_reshape(node)
        elif node.name in _RESIZING_PRIMITIVES:
            for operand, result in itertools.product(node.operands, node.results):
                for source, dim in zip(operand.dims, result.dims, strict=False):
                    self._add_resize(source, dim)
        elif node.kind is OpKind.GATHER:
            table, indices = node.operands
            for position in node.params["dimension_numbers"].start_index_map[:1]:
                rows = find_root(table.dims[position])
                for dim in indices.dims[:-1]:
                    self._gathered_from[find_root(dim)].add(rows)
                    self.indexed.add(rows)
        elif node.kind is OpKind.RANDOM:
            self.draws += node.results
            self.drawn.update(map(find_root, node.results[0].dims))

    def _add_reshape(self, node: GraphNode) -> None:
        sizes = self._graph.sizes
        factors_by_source = collections.defaultdict(list)
        for position, dim in enumerate(node.results[0].dims):
            if sources := self._drop_skipped(_find_reshaped_dims(node, position)):
                factors_by_source[self.choose_leading(sources)].append(dim)
        for source, factors in factors_by_source.items():
            # If [batch × time] is split again, only the factor of the batch's size continues it.
            earlier_sizes = {sizes[root] for root in self.follow([source])}
            restored = [dim for dim in self._drop_skipped(factors) if sizes[dim] in earlier_sizes]
            for dim in restored[:1] or factors:
                self._add_resize(source, dim)

    def _drop_skipped(self, dims: Iterable[DimId]) -> list[DimId]:
        return [dim for dim in dims if self._graph.find_root(dim) not in self.skipped]

    def _add_resize(self, source: DimId, dim: DimId) -> None:
        source_root = self._graph.find_root(source)
        root = self._graph.find_root(dim)
        self._resized_from[root].add(source_root)
        if source_root in self.leading:
            self.leading.add(root)
        if source_root in self.named and root not in self.skipped and self._graph.sizes[root] > 1:
            self.named.add(root)


def _find_reshaped_dims(node: GraphNode, position: int) -> Iterator[DimId]:
    """Yields the dims of a reshape's operand that overlap the result's dim at ``position``."""
    operand = node.operands[0]
    start, end = _get_span(node.results[0], position)
    for old_position, dim in enumerate(operand.dims):
        old_start, old_end = _get_span(operand, old_position)
        if max(old_start, start) < min(old_end, end) or old_position == position == 0:
            yield dim


def _get_span(array: GraphArray, position: int) -> tuple[int, int]:
    """Returns the product of the sizes before a dim, without and with that dim's size."""
    start = math.prod(array.shape[:position])
    return start, start * array.shape[position]
