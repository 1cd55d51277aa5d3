"""Merges the identical operations of repeated layers, to speed up the planner's cost formulas.

For example, forty identical matmuls from a Python loop become one entry with ``repeats=40`` and
forty times the FLOPs, just as in a scan. The total cost is unchanged. Operations are compared by
their shapes, dtypes and shardings, so the layers need not be identified. Only matmuls, their
collectives and the weights are listed; all other primitives are ignored.
"""

from collections.abc import Container, Hashable, Mapping, Sequence
from typing import NamedTuple

from jdml.compiler.analysis.graph import (
    DataflowGraph,
    GraphArray,
    GraphScope,
    ImpliedCollective,
    MatmulOp,
)
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.mixtures import LossMixtures, Mixture
from jdml.compiler.costs.traced.uses import Recomputation, WeightUse
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import (
    TensorParallelShard,
    WeightSharding,
)
from jdml.tracing.components import group_by


class SimilarWeights(NamedTuple):
    """Weights with equal shapes and uses. All fields but ``indices`` describe the first.

    Attributes:
      indices: Their positions among the leaves of the parameters.
      array: The weight as it is stored.
      shard: What tensor parallelism leaves of it on a chip.
      uses: Its matmuls and lookups, starting with the largest.
      recomputation: Whether the largest is recomputed.
      expert_dim: The position of the dim that the axis ``expert`` keeps sharded, or None.
    """

    indices: list[int]
    array: GraphArray
    shard: TensorParallelShard
    uses: Sequence[WeightUse]
    recomputation: Recomputation
    expert_dim: int | None

    def find_sharding_axes(self, layout: Layout) -> dict[str, int]:
        """Returns the size of each of ``fsdp``, ``expert`` and ``seq`` that can shard a dim."""
        free_sizes = (size for dim, size in enumerate(self.shard.sizes) if dim != self.expert_dim)
        shape, axes = sorted(free_sizes, reverse=True), {}
        for axis, size in (("fsdp", layout.fsdp), ("expert", layout.expert), ("seq", layout.seq)):
            divisible_dims = [dim for dim, length in enumerate(shape) if length % size == 0]
            if axis == "expert" and self.expert_dim is not None:
                axes[axis] = size
            elif size > 1 and divisible_dims:
                shape[divisible_dims[0]] //= size
                axes[axis] = size
        return axes


class ModelExchange(NamedTuple):
    """A collective over ``model``, which the program contains ``num_similar`` times."""

    collective: ImpliedCollective
    num_similar: int
    is_column_parallel_input: bool  # Only the gradient of such an array is summed.
    recomputation: Recomputation


class SimilarMixtures(NamedTuple):
    """A mixture of experts, which the program contains ``num_similar`` times."""

    mixture: Mixture
    num_similar: int
    recomputation: Recomputation


class MergedOperations(NamedTuple):
    """One representative per set of identical operations.

    Attributes:
      matmuls: The graph's matmuls, with summed ``flops`` and ``repeats``.
      model_exchanges: The collectives over the tensor-parallel axis ``model``.
      example_lookups: The gathers and scatters whose indices select examples.
      user_remat_flops: The FLOPs inside user-defined ``jax.checkpoint`` calls.
      mixtures: The mixtures whose experts the axis ``expert`` shards.
    """

    matmuls: list[MatmulOp]
    model_exchanges: list[ModelExchange]
    example_lookups: list[MatmulOp]
    weights: list[SimilarWeights]
    user_remat_flops: int
    mixtures: list[SimilarMixtures]


def merge_operations(
    graph: DataflowGraph,
    sharding: WeightSharding,
    positions: Positions | None,
    in_stages: Container[GraphArray],
    uses: Sequence[Sequence[WeightUse]],
    recomputations: Mapping[GraphArray, Recomputation],
    sharded_experts: LossMixtures | None,
) -> MergedOperations:
    """Merges operations for fixed sizes of ``model`` and ``seq``, with or without ``expert``.

    ``in_stages`` has the arrays of pipelined layers, and ``uses`` the uses of each weight. The
    other arguments are as for ``ActivationMemory``.
    """
    expert_dims = sharded_experts.expert_dims if sharded_experts else {}

    def recomputation(x: GraphArray) -> Recomputation:
        return recomputations.get(x, Recomputation())

    # Operations with equal keys are merged, so a key has every property that StepCosts reads.
    def array_key(x: GraphArray) -> Hashable:
        dims_on_seq = tuple(positions.find_dims(x)) if positions else ()
        return x.shape, x.dtype, sharding.get_dim_roles(x), dims_on_seq, x in in_stages

    def matmul_key(x: MatmulOp) -> Hashable:
        kernel = positions.kernels.get(x.result) if positions else None
        sequence_key = positions and (
            kernel and kernel.params["kernel"].repeated_keys,
            positions.find_sharded_dim(x.result, x),
        )
        structure = bool(x.unshardable_dims), x.ragged, x.visible_share, x.is_float8
        return *structure, sequence_key, *map(array_key, x.arrays)

    matmuls = [
        same[0]._replace(flops=sum(x.flops for x in same), repeats=sum(x.repeats for x in same))
        for same in group_by(graph.matmuls, matmul_key).values()
    ]
    inputs = {x for op in graph.matmuls for x in op.operands.values()}
    inputs -= {op.result for op in graph.matmuls}

    def exchange_key(x: ImpliedCollective) -> Hashable:
        return x.is_sum, x.repeats, x.array in inputs, recomputation(x.array), array_key(x.array)

    model_exchanges = [
        ModelExchange(x, 1 + len(others), x.is_sum and x.array in inputs, recomputation(x.array))
        for x, *others in group_by(sharding.exchanges, exchange_key).values()
    ]

    def describe_weight(index: int) -> SimilarWeights:
        array, shard, own_uses = graph.weights[index], sharding.weight_shards[index], uses[index]
        recomputed = recomputation(own_uses[0].matmul.result) if own_uses else Recomputation()
        return SimilarWeights([index], array, shard, own_uses, recomputed, expert_dims.get(array))

    def weight_key(x: SimilarWeights) -> Hashable:
        use_keys = ((use.matmul.repeats, matmul_key(use.matmul)) for use in x.uses)
        return array_key(x.array), x.shard, x.recomputation, x.expert_dim, *use_keys

    weights = [
        same[0]._replace(indices=[x.indices[0] for x in same])
        for same in group_by(map(describe_weight, range(len(uses))), weight_key).values()
    ]
    lookups = [x for x in matmuls if _selects_examples(x, sharding)]

    def mixture_key(x: Mixture) -> Hashable:
        first = x.matmuls[0]
        return first.repeats, recomputation(first.result), *map(matmul_key, x.matmuls)

    expert_layers = sharded_experts.layers if sharded_experts else ()
    mixtures = [
        SimilarMixtures(x, 1 + len(others), recomputation(x.matmuls[0].result))
        for x, *others in group_by(expert_layers, mixture_key).values()
    ]
    remat_flops = _count_user_remat_flops(graph.scope)
    return MergedOperations(matmuls, model_exchanges, lookups, weights, remat_flops, mixtures)


def _selects_examples(op: MatmulOp, sharding: WeightSharding) -> bool:
    """Checks whether a lookup has a table of examples, and indices that differ between chips."""
    return op.kind == "lookup" and all(map(sharding.dim_groups.has_batch_dim, op.arrays))


def _count_user_remat_flops(scope: GraphScope, is_inside: bool = False) -> int:
    """Sums the matmul FLOPs that are inside a checkpoint, in ``scope`` and its nested scopes."""
    is_inside |= scope.is_recomputed
    flops = sum(x.flops for x in scope.matmuls.values()) if is_inside else 0
    return flops + sum(_count_user_remat_flops(x, is_inside) for x in scope.inner.values())
