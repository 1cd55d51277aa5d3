"""Merges the equal operations of repeated layers, so that the formulas visit each kind once.

Forty equal matmuls in a Python loop cost what one costs in a scan of forty iterations. Operations
are compared by their shapes and by how the mesh splits them, so the layers need not be found.
"""

import collections
from collections.abc import Callable, Container, Hashable, Iterable
from typing import NamedTuple, TypeVar

from jdml.sharding.auto.sequence_dims import SequenceDims
from jdml.sharding.auto.weight_sharding import WeightSharding
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphScope, ImpliedCollective, MatmulOp

T = TypeVar("T")


class MergedOperations(NamedTuple):
    """One operation of each kind, with the ``flops`` and ``repeats`` of all of that kind.

    Attributes:
      products: The graph's products.
      exchanges: What is sent over ``model``.
      recomputed_flops: The operations inside the model's own checkpoints.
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
    """The operations for one size of ``model`` and of ``seq``, and any sizes of the other axes."""

    # A kind must hold all that LossStep reads of an operation.
    def of_array(x: GraphArray) -> Hashable:
        marked = tuple(positions.find_dims(x)) if positions else ()
        return x.shape, x.dtype, choice.get_dim_roles(x), marked, x in in_stages

    def of_product(x: MatmulOp) -> Hashable:
        by_seq = positions and (
            x.result in positions.kernels,
            positions.find_sharded_dim(x.result, x),
        )
        return bool(x.unshardable_dims), x.ragged, by_seq, *map(of_array, x.arrays)

    products = [
        equal[0]._replace(flops=sum(x.flops for x in equal), repeats=sum(x.repeats for x in equal))
        for equal in _group_by(graph.matmuls, of_product)
    ]
    exchanges = [
        equal[0]._replace(repeats=sum(x.repeats for x in equal))
        for equal in _group_by(choice.exchanges, lambda x: (x.is_sum, of_array(x.array)))
    ]
    return MergedOperations(products, exchanges, _recomputed_flops(graph.scope))


def _group_by(items: Iterable[T], key: Callable[[T], Hashable]) -> Iterable[list[T]]:
    groups = collections.defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups.values()


def _recomputed_flops(scope: GraphScope, is_inside: bool = False) -> int:
    is_inside |= scope.is_recomputed
    flops = sum(one.flops for one in scope.matmuls.values()) if is_inside else 0
    return flops + sum(_recomputed_flops(one, is_inside) for one in scope.inner.values())
