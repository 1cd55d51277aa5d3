"""Follows the dims of a dataflow graph back through the operations that change their size.

The graph joins only dims of equal size, and a *root* represents each set of joined dims. A batch
dim gets a new root when the batch is reshaped, sliced, concatenated or shuffled::

    both = jnp.concatenate([a, b])   # dim 0 comes from dim 0 of a and of b
    drawn = data[indices]            # dim 0 is gathered from dim 0 of data
"""

import collections
import math
from collections.abc import Callable, Collection, Iterator

from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.tracing.primitives import OpKind

_RESIZING_PRIMITIVES = ("concatenate", "slice", "split", "dynamic_slice", "pad", "tile", "rev")


class DimSources:
    """The roots from which each root of a graph was computed.

    Attributes:
      scanned: The roots that cannot be sharded, because a scan or a convolution runs along them.
      leading: The roots that come from the first dim of an argument that is not scanned.
      indexed: The roots from which a gather selects.
    """

    def __init__(self, graph: DataflowGraph) -> None:
        self._graph = graph
        self.scanned = set(map(graph.find_root, graph.unshardable_dims))
        positions = {x: self.find_leading_dim(x) for x in graph.scope.arguments}
        self.leading = {graph.find_root(x.dims[i]) for x, i in positions.items() if i is not None}
        self._resized_from: dict[DimId, set[DimId]] = collections.defaultdict(set)
        self._gathered_from: dict[DimId, set[DimId]] = collections.defaultdict(set)
        for node in graph.nodes:
            self._visit(node)
        self.indexed = set[DimId]().union(*self._gathered_from.values())

    def find_leading_dim(self, array: GraphArray) -> int | None:
        """Returns the position of the first dim that is not scanned."""
        roots = enumerate(map(self._graph.find_root, array.dims))
        return next((i for i, root in roots if root not in self.scanned), None)

    def choose_dim(self, dims: list[DimId]) -> DimId:
        """Returns the first of these dims that leads an argument, or else the first.

        A first dim of size 1 wins too, since the graph cannot follow the batch of a single example.
        """
        leading = (x for x in dims if self._graph.find_root(x) in self.leading)
        return dims[0] if self._graph.sizes[dims[0]] == 1 else next(leading, dims[0])

    def follow(
        self, roots: Collection[DimId], with_gathers: bool, skip: Callable[[DimId], bool]
    ) -> set[DimId]:
        """Returns ``roots`` and all their sources, except through those that satisfy ``skip``."""
        reached, stack = set(roots), list(roots)
        while stack:
            root = stack.pop()
            gathered = self._gathered_from[root] if with_gathers else set()
            new = [x for x in (self._resized_from[root] | gathered) - reached if not skip(x)]
            reached.update(new)
            stack += new
        return reached

    def find_gathered(self, roots: Collection[DimId]) -> set[DimId]:
        """Returns the roots of the indices that select from ``roots``, such as a graph's edges."""
        return {x for x, tables in self._gathered_from.items() if not tables.isdisjoint(roots)}

    def _visit(self, node: GraphNode) -> None:
        find_root = self._graph.find_root
        if node.name == "reshape":
            for position, dim in enumerate(node.results[0].dims):
                overlapping = _find_reshaped_dims(node, position)
                if dims := [x for x in overlapping if find_root(x) not in self.scanned]:
                    self._add_resize(self.choose_dim(dims), dim)
        elif node.name in _RESIZING_PRIMITIVES:
            for operand, result in ((x, y) for x in node.operands for y in node.results):
                for source, dim in zip(operand.dims, result.dims, strict=False):
                    self._add_resize(source, dim)
        elif node.kind is OpKind.GATHER:
            table, indices = node.operands
            for position in node.params["dimension_numbers"].start_index_map[:1]:
                for dim in indices.dims[:-1]:
                    self._gathered_from[find_root(dim)].add(find_root(table.dims[position]))

    def _add_resize(self, source: DimId, dim: DimId) -> None:
        source, dim = self._graph.find_root(source), self._graph.find_root(dim)
        self._resized_from[dim].add(source)
        if source in self.leading:
            self.leading.add(dim)


def _find_reshaped_dims(node: GraphNode, position: int) -> Iterator[DimId]:
    """Yields the dims of a reshape's operand that overlap the result's dim at ``position``."""
    operand, shape = node.operands[0], node.results[0].shape
    start, end = math.prod(shape[:position]), math.prod(shape[: position + 1])
    for i, dim in enumerate(operand.dims):
        first, last = math.prod(operand.shape[:i]), math.prod(operand.shape[: i + 1])
        if max(first, start) < min(last, end) or i == position == 0:
            yield dim
