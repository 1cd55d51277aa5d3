"""Merges the identical operations of repeated layers, to speed up the planner's cost formulas.

For example, forty identical matmuls from a Python loop become one entry with ``repeats=40`` and
forty times the FLOPs, just as in a scan. The total cost is unchanged. Operations are compared by
their shapes, dtypes and shardings, so the layers need not be identified. Only matmuls and their
collectives are listed; all other primitives are ignored.
"""

import collections
from collections.abc import Callable, Container, Hashable, Iterable
from typing import NamedTuple, TypeVar

from jdml.sharding.auto.sequence_dims import SequenceDims
from jdml.sharding.auto.weight_sharding import WeightSharding
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphScope, ImpliedCollective, MatmulOp

T = TypeVar("T")


class MergedOperations(NamedTuple):
    """One representative per set of identical operations, with summed ``flops`` and ``repeats``.

    Attributes:
      matmuls: The graph's matmuls.
      exchanges: The collectives over the tensor-parallel axis ``model``.
      recomputed_flops: The FLOPs inside user-defined ``jax.checkpoint`` calls.
    """

    matmuls: list[MatmulOp]
    exchanges: list[ImpliedCollective]
    recomputed_flops: int


def merge_operations(
    graph: DataflowGraph,
    choice: WeightSharding,
    positions: SequenceDims | None,
    in_stages: Container[GraphArray],
) -> MergedOperations:
    """Merges operations for fixed sizes of ``model`` and ``seq``; other axes do not matter.

    Args:
      graph: The dataflow graph of the loss.
      choice: The inferred tensor-parallel sharding.
      positions: The sequence dims that ``seq`` shards, or None.
      in_stages: The arrays that belong to pipelined layers.
    """

    # A key must include every property of an operation that StepCosts reads.
    def array_key(x: GraphArray) -> Hashable:
        sequence_dims = tuple(positions.find_dims(x)) if positions else ()
        return x.shape, x.dtype, choice.get_dim_roles(x), sequence_dims, x in in_stages

    def matmul_key(x: MatmulOp) -> Hashable:
        sequence_key = positions and (
            x.result in positions.kernels,
            positions.find_sharded_dim(x.result, x),
        )
        return bool(x.unshardable_dims), x.ragged, sequence_key, *map(array_key, x.arrays)

    matmuls = [
        group[0]._replace(flops=sum(x.flops for x in group), repeats=sum(x.repeats for x in group))
        for group in _group_by(graph.matmuls, matmul_key)
    ]
    exchanges = [
        group[0]._replace(repeats=sum(x.repeats for x in group))
        for group in _group_by(choice.exchanges, lambda x: (x.is_sum, array_key(x.array)))
    ]
    return MergedOperations(matmuls, exchanges, _recomputed_flops(graph.scope))


def _group_by(items: Iterable[T], key: Callable[[T], Hashable]) -> Iterable[list[T]]:
    groups = collections.defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups.values()


def _recomputed_flops(scope: GraphScope, is_inside: bool = False) -> int:
    """Sums the matmul FLOPs that are inside a checkpoint, in ``scope`` and its nested scopes."""
    is_inside |= scope.is_recomputed
    flops = sum(x.flops for x in scope.matmuls.values()) if is_inside else 0
    return flops + sum(_recomputed_flops(x, is_inside) for x in scope.inner.values())
