"""Finds the batch dims of a step's arguments from its dataflow graph.

The batch dim is the one that passes through the model's *contractions* (matmuls and
convolutions) without being summed over::

    h = x @ w1   # [batch, d] @ [d, f]
    y = h @ w2   # [batch, f] @ [f, e]: only batch is a free dim of both

That identifies the activation of each contraction. Of its free dims, the one that leads an argument
is the batch dim, and :mod:`.dim_sources` follows it back to all arguments. A dim that a scan runs
over is skipped, so a stack of batches or a time-major sequence is sharded along its second dim.

A wrong answer only costs communication, unless the batch is divided among workers or processes.
``sample_dims=`` overrides it.
"""

import collections
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.aggregate.description import METHOD_SCOPE
from jdml.custom_step.dim_sources import DimSources
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode, MatmulOp
from jdml.tracing.walk import get_name_stack


class BatchContraction(NamedTuple):
    """A contraction of the forward pass, with its activation operand and that one's batch dim."""

    op: MatmulOp
    node: GraphNode
    activation: GraphArray
    dim: DimId

    @property
    def weights(self) -> list[GraphArray]:
        """The other operand, unless both are the same array."""
        return [x for x in self.op.operands.values() if x is not self.activation]


def is_in_backward_pass(node: GraphNode) -> bool:
    """Checks whether JAX has generated an operation by transposing another."""
    return any("transpose(" in get_name_stack(x) for x in node.equations)


def is_in_method(node: GraphNode) -> bool:
    """Checks whether an operation belongs to a method of ``jdml.aggregate``, such as PowerSGD."""
    return any(METHOD_SCOPE in get_name_stack(x) for x in node.equations)


def is_key_like(x: GraphArray) -> bool:
    """Checks whether an array holds typed PRNG keys, or has the type of one legacy key."""
    is_legacy = x.dtype == jnp.uint32 and x.shape == (2,)
    return is_legacy or jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


class BatchDetection:
    """The batch dims of a graph. A *root* is the representative of joined dims of equal size.

    Args:
      graph: The graph of a step, without marked weights or batch.
      params: The arrays that are known to be parameters.

    Attributes:
      contractions: The contractions of an activation with a weight.
      weight_groups: The dimension groups of their weights, and of ``params``.
    """

    def __init__(self, graph: DataflowGraph, params: Iterable[GraphArray]) -> None:
        self._graph, self._groups = graph, graph.get_dim_groups()
        self.weight_groups = {group for x in params for group in self._groups.get_groups(x)}
        self._sources = DimSources(graph)
        # The groups that an activation has besides its batch dim, such as positions and channels.
        self._feature_groups: set[DimId] = set()
        self.contractions = self._choose_consistent(list(self._find_candidates()))
        self._roots = self._follow_to_arguments()

    def find_dim(self, array: GraphArray) -> int | None:
        """Returns the position of the dim of ``array`` that becomes a contraction's batch dim."""
        is_batch = [self._is_batch_root(self._graph.find_root(dim)) for dim in array.dims]
        return is_batch.index(True) if any(is_batch) else None

    def find_dims(self, arrays: Sequence[GraphArray]) -> list[int | None]:
        """Returns the batch dim of each array, also for labels that no contraction depends on.

        An array that is not tied to a batch dim counts if its leading dim has the batch size and no
        other meaning. If the step has no contraction, all such dims must have one size.
        """
        dims = list(map(self.find_dim, arrays))
        leading = {i: self._find_unexplained_dim(x) for i, x in enumerate(arrays)}
        open_sizes = {
            i: arrays[i].shape[dim]
            for i, dim in leading.items()
            if dims[i] is None and dim is not None
        }
        sizes = {self._graph.sizes[root] for root in self._roots}
        if not self.contractions and len(set(open_sizes.values())) == 1:
            sizes = set(open_sizes.values())
        return [leading[i] if open_sizes.get(i) in sizes else dim for i, dim in enumerate(dims)]

    def _is_batch_root(self, root: DimId) -> bool:
        return root in self._roots and root not in self._sources.scanned

    def _find_unexplained_dim(self, array: GraphArray) -> int | None:
        """Returns the first dim that is not scanned, unless it is known not to index examples."""
        position = self._sources.find_leading_dim(array)
        if position is None or is_key_like(array):
            return None
        if self._graph.find_root(array.dims[position]) in self._sources.indexed:
            return None
        group = self._groups.get_groups(array)[position]
        return None if group in self.weight_groups or group in self._feature_groups else position

    def _find_candidates(self) -> Iterator[BatchContraction]:
        """Yields each contraction, with the operand that has the best-scoring free dim."""
        graph, group_of = self._graph, self._groups.group_by_dim
        nodes = {x.results[0]: x for x in graph.nodes if x.results}
        # Lookups are left out, because a table may be a dataset as well as an embedding.
        ops = [x for x in graph.matmuls if x.kind != "lookup"]
        ops = [x for x in ops if not is_in_backward_pass(nodes[x.result])]
        ops = [x for x in ops if not is_in_method(nodes[x.result])]
        # A group gains for each contraction that keeps it, and loses more if it is summed over.
        scores: collections.Counter[DimId] = collections.Counter()
        for op in ops:
            kept = self._groups.get_groups(op.result)
            for group in {group_of[dim] for x in op.operands.values() for dim in x.dims}:
                scores[group] += 1 if group in kept else -2
        # A single matmul is symmetric. The later argument wins then, because weights come first.
        first_argument: dict[DimId, int] = {}
        for index, argument in enumerate(graph.scope.arguments):
            for group in self._groups.get_groups(argument):
                first_argument.setdefault(group, index)

        def rank(candidate: BatchContraction) -> tuple[float, float]:
            group = group_of[candidate.dim]
            if graph.sizes[candidate.dim] == 1:  # never joined, so it has no score
                return math.inf, 0
            return scores[group], first_argument.get(group, math.inf)

        for op in ops:
            candidates = [
                BatchContraction(op, nodes[op.result], x, dim)
                for x in (op.operands.values() if op.kind == "dot" else [op.operands[0]])
                if (dim := self._choose_free_dim(op, x)) is not None
            ]
            if candidates and rank(best := max(candidates, key=rank))[0] > 0:
                yield best

    def _choose_free_dim(self, op: MatmulOp, operand: GraphArray) -> DimId | None:
        """Chooses among the operand's dims that the result has, and the other operand lacks."""
        find_root = self._graph.find_root
        others = {
            find_root(dim) for x in op.operands.values() if x is not operand for dim in x.dims
        }
        free = set(map(find_root, op.result.dims)) - others - self._sources.scanned
        if operand.shape[:1] == op.result.shape[:1] == (1,):  # a single example
            free.add(find_root(operand.dims[0]))
        dims = [x for x in operand.dims if find_root(x) in free and not self._is_weight_dim(x)]
        return self._sources.choose_dim(dims) if dims else None

    def _choose_consistent(self, candidates: list[BatchContraction]) -> list[BatchContraction]:
        """Drops the candidates whose dim has another role in a more important contraction.

        For example, the free dim of attention is the sequence.
        """
        get_groups, group_of = self._groups.get_groups, self._groups.group_by_dim
        by_group: dict[DimId, list[BatchContraction]] = collections.defaultdict(list)
        for candidate in candidates:
            by_group[group_of[candidate.dim]].append(candidate)

        def importance(group: DimId) -> tuple[int, int]:
            # A batched matmul may combine two activations, so it only breaks ties.
            ops = [x.op for x in by_group[group]]
            plain = [x for x in ops if not set.intersection(*map(set, map(get_groups, x.arrays)))]
            return sum(x.result.size * x.repeats for x in plain), sum(x.result.size for x in ops)

        chosen: list[BatchContraction] = []
        batch_groups: set[DimId] = set()
        for group in sorted(by_group, key=importance, reverse=True):
            if group in self._feature_groups or group in self.weight_groups:
                continue
            for candidate in by_group[group]:
                weight_groups = {x for weight in candidate.weights for x in get_groups(weight)}
                if not batch_groups.isdisjoint(weight_groups):
                    continue
                chosen.append(candidate)
                batch_groups.add(group)
                self._feature_groups |= set(get_groups(candidate.activation)) - batch_groups
                # The other operand may hold examples too, as in the logits of a contrastive loss.
                if weight_groups.isdisjoint(by_group):
                    self.weight_groups |= weight_groups - batch_groups
        return chosen

    def _follow_to_arguments(self) -> set[DimId]:
        """Returns the roots from which the contractions' batch dims were computed."""
        graph = self._graph
        of_arguments = {graph.find_root(dim) for x in graph.scope.arguments for dim in x.dims}
        starts = {graph.find_root(x.dim) for x in self.contractions}
        roots = self._sources.follow(starts, with_gathers=False, skip=self._is_weight_dim)
        # A gather usually reads a table, such as a noise schedule. It draws or shuffles the
        # examples only if they come from no argument in another way.
        if roots.isdisjoint(of_arguments) and any(graph.sizes[x] > 1 for x in roots):
            return self._sources.follow(starts, with_gathers=True, skip=self._is_weight_dim)
        return roots | (self._sources.find_gathered(roots) & self._sources.leading)

    def _is_weight_dim(self, dim: DimId) -> bool:
        return self._groups.group_by_dim[dim] in self.weight_groups
