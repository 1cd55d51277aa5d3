"""Lists the dims that could hold the examples of each *contraction*: a matmul or a convolution.

Each operand offers its leading free dim, unless the trace proves that this dim has another role::

    h = x @ w1   # [batch, d] @ [d, f]: only batch, because the next line sums over f
    y = h @ w2   # [batch, f] @ [f, e]: batch, and also e unless w2 is known to be a parameter

:mod:`.batch_rule` decides between the candidates.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from jdml.aggregate.description import METHOD_SCOPE
from jdml.custom_step.analysis.dim_sources import DimSources
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode, MatmulOp
from jdml.tracing.walk import get_name_stack


class Contraction(NamedTuple):
    """A contraction of the forward pass, assuming that ``dim`` of ``activation`` holds examples.

    Attributes:
      weight: The other operand, or None if that has ``dim`` too, as in attention.
      is_certain: Whether the operands could not have the opposite roles.
    """

    op: MatmulOp
    node: GraphNode
    activation: GraphArray
    dim: DimId
    weight: GraphArray | None
    is_certain: bool

    @property
    def is_first_dim(self) -> bool:
        """Whether ``dim`` is the activation's first dim."""
        return self.dim == self.activation.dims[0]


def is_in_backward_pass(node: GraphNode) -> bool:
    """Checks whether JAX has generated an operation by transposing another."""
    return any("transpose(" in get_name_stack(equation) for equation in node.equations)


def is_in_method(node: GraphNode) -> bool:
    """Checks whether an operation belongs to a method of ``jdml.aggregate``, such as PowerSGD."""
    return any(METHOD_SCOPE in get_name_stack(equation) for equation in node.equations)


class ContractionFinder:
    """Finds the possible roles of each contraction's operands, given the known parameters."""

    def __init__(
        self, graph: DataflowGraph, sources: DimSources, params: Collection[GraphArray]
    ) -> None:
        self._graph = graph
        self._sources = sources
        self._groups = graph.get_dim_groups()
        self._forward: list[tuple[MatmulOp, GraphNode]] = []
        self._embedding_lookups: list[tuple[MatmulOp, GraphNode]] = []
        node_by_result = {node.results[0]: node for node in graph.nodes if node.results}
        gradients = []
        for op in graph.matmuls:
            node = node_by_result[op.result]
            if is_in_backward_pass(node):
                gradients.append(op.result)
            elif op.kind == "lookup":
                if op.operands.get(0) in params:  # Any other table may be a dataset.
                    self._embedding_lookups.append((op, node))
            elif not is_in_method(node):
                self._forward.append((op, node))
        self._activations = graph.find_dependents(op.result for op in graph.matmuls)
        self._activations -= graph.find_dependents(gradients)
        trailing = set(sources.trailing_groups)
        for draw in sources.draws:  # A generator's latents take the place of an argument.
            if len(draw.dims) > 1:
                trailing.add(self._groups.get_groups(draw)[-1])
        self._feature_groups = self._find_summed_groups() & trailing
        for param in params:
            self._feature_groups.update(self._groups.get_groups(param))

    def find_all(self) -> Iterator[Contraction]:
        """Yields each contraction once for each operand that may hold its examples."""
        found = list(self._read_contractions()) or list(self._read_embedding_lookups())
        candidates = {self._groups.group_by_dim[contraction.dim] for contraction in found}
        for contraction in found:
            # A sum over examples, as in a covariance, leaves only features, and proves nothing.
            if contraction.weight and candidates & self._get_contracted_groups(contraction.node):
                contraction = contraction._replace(is_certain=False)
            yield contraction

    def _read_contractions(self) -> Iterator[Contraction]:
        for op, node in self._forward:
            left, right = op.operands.values()
            if (dim := self._find_common_leading_dim(op)) is not None:
                yield Contraction(op, node, left, dim, weight=None, is_certain=True)
                continue
            left_dim = self._find_free_dim(op, left, right)
            right_dim = None
            if op.kind == "dot":
                right_dim = self._find_free_dim(op, right, left)
            if left_dim is not None:
                yield Contraction(op, node, left, left_dim, right, is_certain=right_dim is None)
            if right_dim is not None:
                yield Contraction(op, node, right, right_dim, left, is_certain=left_dim is None)

    def _read_embedding_lookups(self) -> Iterator[Contraction]:
        """Yields the lookups in trained tables, for a model that has no other layers."""
        for op, node in self._embedding_lookups:
            table, ids = op.operands.values()
            if (dim := self._find_free_dim(op, ids, table)) is not None:
                yield Contraction(op, node, ids, dim, table, is_certain=False)

    def _get_contracted_groups(self, node: GraphNode) -> set[DimId]:
        if node.name != "dot_general":
            return set()
        (positions, _), _ = node.params["dimension_numbers"]
        groups = self._groups.get_groups(node.operands[0])
        return {groups[position] for position in positions}

    def _find_summed_groups(self) -> set[DimId]:
        summed: set[DimId] = set()
        for op, _ in self._forward:
            kept = set(self._groups.get_groups(op.result))
            for operand in op.operands.values():
                summed |= set(self._groups.get_groups(operand)) - kept
        return summed

    def _find_common_leading_dim(self, op: MatmulOp) -> DimId | None:
        """Returns the dim over which a product of two activations is mapped, if it leads inputs."""
        left, right = op.operands.values()
        if left not in self._activations or right not in self._activations:
            return None
        is_single = all(array.shape[:1] == (1,) and len(array.shape) > 2 for array in op.arrays)
        if is_single and self._sources.single_rows:
            return left.dims[0]
        common = self._get_roots(right) & self._get_roots(op.result) & self._sources.leading
        for dim in left.dims:
            if self._graph.find_root(dim) in common and self._may_hold_examples(dim):
                return dim
        return None

    def _find_free_dim(self, op: MatmulOp, operand: GraphArray, other: GraphArray) -> DimId | None:
        """Returns the leading dim among those that the result has and the other operand lacks."""
        free_roots = self._get_roots(op.result) - self._get_roots(other)
        dims = [dim for dim in operand.dims if self._graph.find_root(dim) in free_roots]
        # The graph never joins dims of size 1. Under vmap, a single example may be a column.
        leading = self._sources.find_leading_dim(operand)
        if leading is not None and 1 in op.result.shape:
            if operand.shape[leading] == 1:
                dims.insert(0, operand.dims[leading])
            elif operand.shape[1:] == (1,) and operand in self._activations:
                dims.append(operand.dims[1])
        dims = list(filter(self._may_hold_examples, dims))
        return self._sources.choose_leading(dims) if dims else None

    def _may_hold_examples(self, dim: DimId) -> bool:
        root = self._graph.find_root(dim)
        if root in self._sources.skipped:
            return False
        is_feature = self._groups.group_by_dim[dim] in self._feature_groups
        return root in self._sources.named or not is_feature

    def _get_roots(self, array: GraphArray) -> set[DimId]:
        return set(map(self._graph.find_root, array.dims))
