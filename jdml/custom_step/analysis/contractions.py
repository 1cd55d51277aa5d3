"""Lists the dims that could hold the examples of each matmul or convolution.

A *free dim* is one that the result gets from only one operand. Each operand's leading free dim is a
candidate, unless the trace proves that it is a feature::

    h = x @ w1   # [batch, d] @ [d, f]: only batch, because the next line sums over f
    y = h @ w2   # [batch, f] @ [f, e]: batch, and also e unless w2 is known to be a parameter

:mod:`.batch_rule` decides between the candidates.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from jdml.aggregate.description import METHOD_SCOPE
from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode, MatmulOp
from jdml.custom_step.analysis.dim_sources import DimSources
from jdml.tracing.dim_links import get_mixed_dims
from jdml.tracing.walk import get_name_stack


class Contraction(NamedTuple):
    """A contraction of the forward pass, assuming that ``dim`` of ``activation`` holds examples.

    Attributes:
      weight: The other operand, or None if that has ``dim`` too, as in attention.
      is_certain: False if ``activation`` might really be the weight, as in a lone ``a @ b``.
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
    """Checks whether an operation belongs to an algorithm of ``jdml.aggregate``, like PowerSGD."""
    return any(METHOD_SCOPE in get_name_stack(equation) for equation in node.equations)


class ContractionFinder:
    """Finds the possible roles of each contraction's operands, given the known parameters.

    ``sources`` says which dims the user has declared as batch dims (``known_batch_roots``), which
    cannot be one because a scan or convolution runs along them (``skipped_roots``), and which come
    first or later in the step's arguments. A *leading* dim is the first that is not skipped.
    """

    def __init__(
        self, graph: DataflowGraph, sources: DimSources, params: Collection[GraphArray]
    ) -> None:
        self._graph = graph
        self._sources = sources
        self._groups = graph.get_dim_groups()
        self._forward_ops: list[tuple[MatmulOp, GraphNode]] = []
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
                self._forward_ops.append((op, node))
        # Updated weights also depend on matmuls, through their gradients, but are no activations.
        self._activations = graph.find_dependents(op.result for op in graph.matmuls)
        self._activations -= graph.find_dependents(gradients)
        self._feature_groups = self._find_feature_groups(params)

    def find_all(self) -> Iterator[Contraction]:
        """Yields each contraction once for each operand that may hold its examples."""
        found = list(self._read_contractions()) or list(self._read_embedding_lookups())
        candidates = {self._groups.group_by_dim[contraction.dim] for contraction in found}
        for contraction in found:
            # The covariance `x.T @ x` sums over the examples, so its free dims are only features.
            summed_candidates = candidates & self._get_contracted_groups(contraction.node)
            if contraction.weight and summed_candidates:
                contraction = contraction._replace(is_certain=False)
            yield contraction

    def _read_contractions(self) -> Iterator[Contraction]:
        for op, node in self._forward_ops:
            left, right = op.operands.values()
            if (dim := self._find_attention_batch_dim(op)) is not None:
                yield Contraction(op, node, left, dim, weight=None, is_certain=True)
                continue
            left_dim = self._find_free_dim(op, left, right)
            right_dim = None
            if op.kind == "dot":  # A convolution's right operand is always its kernel.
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
        groups = self._groups.get_groups(node.operands[0])
        return {groups[position] for position in get_mixed_dims(node.equations[-1])}

    def _find_feature_groups(self, params: Collection[GraphArray]) -> set[DimId]:
        """Returns the dims of parameters, and summed trailing dims such as d in ``x[b, d] @ w``."""
        trailing = set(self._sources.trailing_groups)
        for noise in self._sources.random_arrays:  # A generator's latents act as an argument.
            if len(noise.dims) > 1:
                trailing.add(self._groups.get_groups(noise)[-1])
        features = self._find_summed_groups() & trailing
        for param in params:
            features.update(self._groups.get_groups(param))
        return features

    def _find_summed_groups(self) -> set[DimId]:
        summed: set[DimId] = set()
        for op, _ in self._forward_ops:
            kept = set(self._groups.get_groups(op.result))
            for operand in op.operands.values():
                summed |= set(self._groups.get_groups(operand)) - kept
        return summed

    def _find_attention_batch_dim(self, op: MatmulOp) -> DimId | None:
        """Returns b for two activations in ``"bqd,bkd->bqk"``, if b leads some argument."""
        left, right = op.operands.values()
        if left not in self._activations or right not in self._activations:
            return None
        has_one_example = all(len(array.shape) > 2 and array.shape[0] == 1 for array in op.arrays)
        if has_one_example and self._sources.single_row_arguments:
            return left.dims[0]
        common = self._get_roots(right) & self._get_roots(op.result) & self._sources.leading_roots
        for dim in left.dims:
            if self._graph.find_root(dim) in common and self._may_hold_examples(dim):
                return dim
        return None

    def _find_free_dim(self, op: MatmulOp, operand: GraphArray, other: GraphArray) -> DimId | None:
        """Returns the leading dim among those that the result has and the other operand lacks."""
        free_roots = self._get_roots(op.result) - self._get_roots(other)
        dims = [dim for dim in operand.dims if self._graph.find_root(dim) in free_roots]
        # Dims of size 1 share no roots, so only the shape reveals a batch of one example.
        leading = self._sources.find_leading_dim(operand)
        if leading is not None and 1 in op.result.shape:
            if operand.shape[leading] == 1:  # x[1, d] @ w
                dims.insert(0, operand.dims[leading])
            elif operand.shape[1:] == (1,) and operand in self._activations:
                dims.append(operand.dims[1])  # w @ h[d, 1], which vmap can produce
        dims = list(filter(self._may_hold_examples, dims))
        return self._sources.choose_likely_batch_dim(dims) if dims else None

    def _may_hold_examples(self, dim: DimId) -> bool:
        root = self._graph.find_root(dim)
        if root in self._sources.skipped_roots:
            return False
        is_feature = self._groups.group_by_dim[dim] in self._feature_groups
        return root in self._sources.known_batch_roots or not is_feature

    def _get_roots(self, array: GraphArray) -> set[DimId]:
        return set(map(self._graph.find_root, array.dims))
