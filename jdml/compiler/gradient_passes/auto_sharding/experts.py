"""Finds the experts of a mixture of experts in a dataflow graph.

The experts are a dimension group that occurs in weights. A model can use it in two ways::

    ragged_dot(rows, kernels, sizes)              # grouped: each row selects one of the kernels
    einsum("ecd,edh->ech", buffers, kernels)      # batched: each expert has a buffer of rows

The second form covers one-hot dispatch and scatters into buffers with a capacity. Any other matmul
batch dim that a weight shares with an activation, as in a block-diagonal layer, looks the same.
"""

import math
from typing import NamedTuple

from jdml.compiler.analysis.capacity_dims import find_batched_dims
from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, MatmulOp
from jdml.compiler.analysis.ragged import GROUP

EXPERT = "expert"
"""The mesh axis of expert parallelism. It shards the batch, the experts and other weights."""


class Experts(NamedTuple):
    """The experts of one layer, or of several layers that share a dimension group.

    Attributes:
      group: Their dimension group in ``graph.get_dim_groups()``.
      number: The number of experts in a layer.
      is_ragged: True for ragged matmuls, and False for batched ones.
      weights: Each weight that has a part per expert → the position of that dim. This excludes the
        router.
    """

    group: DimId
    number: int
    is_ragged: bool
    weights: dict[GraphArray, int]


def find_experts(graph: DataflowGraph) -> list[Experts]:
    """Returns the experts in program order. Batched matmuls only count if none is grouped."""
    dim_groups = graph.get_dim_groups()
    dims = [dim for op in graph.matmuls if (dim := get_group_dim(op)) is not None]
    if not (is_ragged := bool(dims)):
        dims = [dim for op in graph.matmuls for dim in find_batched_dims(graph, op)[:1]]
    numbers = {dim_groups.group_by_dim[dim]: graph.sizes[dim] for dim in dims}
    if not numbers:
        return []
    # A router's kernel can have the experts' group too, but it is a single matrix.
    sources = graph.find_dependencies(
        x
        for op in graph.matmuls
        for x in filter(graph.is_weight, op.operands.values())
        if (op.ragged or len(x.dims) > 2) and numbers.keys() & dim_groups.get_groups(x)
    )
    found = {group: Experts(group, number, is_ragged, {}) for group, number in numbers.items()}
    for weight in filter(sources.__contains__, graph.weights):
        for position, group in enumerate(dim_groups.get_groups(weight)):
            if group in found:
                found[group].weights.setdefault(weight, position)
    return [experts for experts in found.values() if experts.weights]


def get_group_dim(op: MatmulOp) -> DimId | None:
    """Returns the dim of the groups in a ragged matmul's kernels or their gradient, or None."""
    if op.ragged is None:
        return None
    arrays = zip(op.arrays, op.ragged.indices[:3], strict=True)
    return next(array.dims[names.index(GROUP)] for array, names in arrays if GROUP in names)


def is_grouped_dot(op: MatmulOp) -> bool:
    """Checks whether ``op`` is jdml's grouped matmul, which treats each row independently."""
    return op.ragged is not None and op.ragged.backend is not None


def check_expert_axis(caller: str, graph: DataflowGraph, size: int) -> None:
    """Raises ``ValueError`` unless an axis ``expert`` of this size can shard the experts."""
    if size == 1:
        return
    if not (found := find_experts(graph)):
        raise ValueError(
            f"{caller}: the mesh has {EXPERT}={size}, but the loss has no experts, which are "
            "stacked weights in a ragged_dot or a batched matmul, outside of any shard_map. Give "
            "these devices to 'fsdp', or pass specs= or rules=, such as "
            "presets.expert_parallel(...) for jdml's own decoder."
        )
    if number := next((x.number for x in found if x.number % size), None):
        divisor = math.gcd(size, *(x.number for x in found))
        sizes = {EXPERT: divisor, "fsdp": size // divisor} if divisor > 1 else {"fsdp": size}
        raise ValueError(
            f"{caller}: the mesh has {EXPERT}={size}, but that size must divide the number of "
            f"experts, which is {number}. Use sizes such as {sizes}."
        )
