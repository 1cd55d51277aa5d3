"""Describes a matmul or convolution as an einsum, and chooses how to partition it over a mesh.

XLA partitions some convolutions incorrectly, and some matmuls with needless communication, so jdml
runs them in a ``shard_map``. That requires a partitioning. For ``bi,io->bo``, the partitioning
``{b: ("data",), i: ("model",)}`` lets each device multiply its shards, and the results must then be
summed over ``"model"``.
"""

import collections
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jdml.compiler.analysis.graph import GraphArray, GraphNode
from jdml.compiler.analysis.ragged import GROUP
from jdml.compiler.gradient_passes.xla_workarounds.halos import WindowedDim
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes, AxesPerDim
from jdml.tracing.dim_links import get_links_by_dim

EinsumIndex = str | int
"""The name of an einsum index. An integer identifies a spatial dim of a convolution."""

IndexPartitioning = dict[EinsumIndex, Axes]
"""The mesh axes that shard each index, so that each device can compute on its local shards."""

BATCH, IN_FEATURES, OUT_FEATURES, GROUPS = "rows", "inputs", "outputs", "groups"


class EinsumContraction(NamedTuple):
    """A matmul or a convolution in einsum notation.

    Attributes:
      arrays: The two operands and the result.
      indices: The index of each dim of each array, or None for a dim that must not be sharded.
      spatial_dims: The spatial dims of a convolution.
      num_groups: The number of feature or batch groups of a convolution.
    """

    arrays: Sequence[GraphArray]
    indices: Sequence[Sequence[EinsumIndex | None]]
    spatial_dims: Sequence[WindowedDim] = ()
    num_groups: int = 1

    def layouts(self, partitioning: IndexPartitioning) -> list[AxesPerDim]:
        """Returns the layouts of the operands and the result under a partitioning."""
        return [
            tuple(() if x is None else partitioning.get(x, ()) for x in xs) for xs in self.indices
        ]

    def summed_axes(self, partitioning: IndexPartitioning) -> Axes:
        """Returns the mesh axes over which the devices' partial results must be summed."""
        return sum((axes for x, axes in partitioning.items() if x not in self.indices[-1]), ())

    def can_split(self, index: EinsumIndex, num_shards: int) -> bool:
        """Checks whether an index can be split into ``num_shards``, with padding if necessary."""
        return index != GROUPS or self.num_groups % num_shards == 0


def describe_matmul(node: GraphNode) -> EinsumContraction:
    """Returns the einsum form of a ``dot_general``."""
    links = (get_links_by_dim(node.equations[-1], position).values() for position in range(3))
    indices = [[f"dims {link.dims}" for link in array_links] for array_links in links]
    return EinsumContraction((*node.operands, *node.results), indices)


def describe_grouped_dot(node: GraphNode) -> EinsumContraction:
    """Returns the einsum form of jdml's ragged matmul, whose group dim is never sharded."""
    indices = [[None if x == GROUP else x for x in names] for names in node.params["indices"][:3]]
    return EinsumContraction((*node.operands[:2], *node.results), indices)


def describe_convolution(node: GraphNode) -> EinsumContraction:
    """Returns the einsum form of a ``conv_general_dilated``."""
    arrays, params = (*node.operands, *node.results), node.params
    orders = params["dimension_numbers"]
    # For each array, ``dimension_numbers`` lists two batch or feature dims, then the spatial dims.
    named: list[list[EinsumIndex | None]] = [
        [BATCH, IN_FEATURES],
        [OUT_FEATURES, IN_FEATURES],
        [BATCH, OUT_FEATURES],
    ]
    if params["feature_group_count"] > 1:
        named = [[BATCH, GROUPS], [GROUPS, None], [BATCH, GROUPS]]
    elif params["batch_group_count"] > 1:
        named = [[GROUPS, IN_FEATURES], [GROUPS, IN_FEATURES], [None, GROUPS]]
    spatial_dims = []
    for i, (before, _) in enumerate(params["padding"]):
        sizes = [array.shape[order[2 + i]] for array, order in zip(arrays, orders, strict=True)]
        steps = [params[name][i] for name in ("window_strides", "lhs_dilation", "rhs_dilation")]
        spatial_dim = WindowedDim._make([*sizes, *steps, before, False])
        # In a kernel's gradient, the second operand is an activation, and the output a window.
        splits_kernel = spatial_dim.kernel > spatial_dim.output and not spatial_dim.splits_output
        spatial_dims.append(spatial_dim._replace(splits_kernel=splits_kernel))
        # The input shares index i with the array that is split along with it.
        for names, has_index in zip(named, (True, splits_kernel, not splits_kernel), strict=True):
            names.append(i if has_index else None)
    indices = [
        [names[order.index(dim)] for dim in range(len(order))]
        for names, order in zip(named, orders, strict=True)
    ]
    num_groups = params["feature_group_count"] * params["batch_group_count"]
    return EinsumContraction(arrays, indices, spatial_dims, num_groups)


def partition_contraction(
    contraction: EinsumContraction, layouts: Sequence[AxesPerDim], sizes: Mapping[str, int]
) -> IndexPartitioning:
    """Chooses a partitioning that stays close to the arrays' current ``layouts``.

    Each mesh axis goes to the index that it already shards in the most arrays, with ties broken by
    array size. ``sizes`` gives the size of each mesh axis.
    """
    # Maps (mesh axis, index) to the sizes of the arrays in which that axis shards that index.
    votes: dict[tuple[str, EinsumIndex], list[int]] = collections.defaultdict(list)
    # Maps an index to its mesh axes in each array, largest array first.
    orders: dict[EinsumIndex, list[Axes]] = collections.defaultdict(list)
    arrays = zip(contraction.arrays, contraction.indices, layouts, strict=True)
    for array, indices, layout in sorted(arrays, key=lambda x: -x[0].size):
        for index, axes in zip(indices, layout, strict=True):
            if index is not None:
                orders[index].append(axes)
                for axis in axes:
                    votes[axis, index].append(array.size)

    def count_votes(pair: Any) -> tuple[int, int]:
        return len(votes[pair]), sum(votes[pair])

    chosen: dict[EinsumIndex, list[str]] = collections.defaultdict(list)
    for axis, index in sorted(votes, key=count_votes, reverse=True):
        is_free = not any(axis in axes for axes in chosen.values())
        num_shards = math.prod(sizes[x] for x in (*chosen[index], axis))
        if is_free and contraction.can_split(index, num_shards):
            chosen[index].append(axis)
    # Keep the axis order of the largest array, which would otherwise have to be resharded.
    return {x: tuple(sorted(axes, key=sum(orders[x], ()).index)) for x, axes in chosen.items()}


def is_safe_for_xla(
    contraction: EinsumContraction,
    layouts: Sequence[AxesPerDim],
    partitioning: IndexPartitioning,
    axes: set[str],
) -> bool:
    """Checks whether a matmul's layouts are simple enough to leave to XLA.

    The layouts must match the partitioning, except for one of FSDP's two collectives: either
    operands are all-gathered along dims that the partitioning leaves unsharded, or the result is
    reduce-scattered along such dims. ``axes`` are all the mesh axes that XLA partitions the matmul
    over.
    """
    is_resharded = []
    for layout, target in zip(layouts, contraction.layouts(partitioning), strict=True):
        differing = [wanted for x, wanted in zip(layout, target, strict=True) if x != wanted]
        # A dim may differ only if its target is (), which means unsharded.
        if any(differing):
            return False
        is_resharded.append(bool(differing))
    *is_gathered, is_scattered = is_resharded
    if not is_scattered:
        return True
    # XLA first sets aside the axes of indices that both operands have. With at most one other axis,
    # there is only one device order, so XLA need not convert between two.
    left, right, _ = contraction.indices
    shared_axes = {
        axis for x in partitioning if x in left and x in right for axis in partitioning[x]
    }
    return not any(is_gathered) and len(axes - shared_axes) <= 1
