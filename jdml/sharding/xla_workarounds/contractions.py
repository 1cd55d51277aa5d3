"""Describes a matmul or a convolution by its indices, as an einsum does, and divides it."""

import collections
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jdml.sharding.xla_workarounds.sharding_estimate import Axes, AxesPerDim
from jdml.tracing.graph import GraphArray, GraphNode
from jdml.tracing.ragged import GROUP

EinsumIndex = str | int
"""The name of a loop of the operation; a number is that of a convolution's spatial dim."""

IndexPartitioning = dict[EinsumIndex, Axes]
"""The mesh axes that split each index. Each device can then work on its own shards."""

BATCH, IN_FEATURES, OUT_FEATURES, GROUPS = "rows", "inputs", "outputs", "groups"


class ConvSpatialDim(NamedTuple):
    """A spatial dim of a convolution: the sizes of its three arrays, and its parameters."""

    input: int
    kernel: int
    output: int
    stride: int
    input_dilation: int
    kernel_dilation: int
    padding_before: int

    @property
    def splits_output(self) -> bool:
        """Whether equal parts of the input correspond to equal parts of the output."""
        return self.output * self.stride == self.input * self.input_dilation

    @property
    def splits_kernel(self) -> bool:
        """Whether they correspond to parts of the kernel instead, as in a kernel's gradient."""
        is_aligned = self.kernel * self.kernel_dilation == self.input * self.input_dilation
        return is_aligned and not self.splits_output

    def can_split(self, parts: int) -> bool:
        """Whether the parts are equal, and each needs inputs only from its two neighbors."""
        if self.input % parts or (self.output if self.splits_output else self.kernel) % parts:
            return False
        halos, padding = self.compute_halos(parts)
        # XLA's simplifier takes such a window for a batched dim in disguise, and aborts.
        if padding == (0, 0) and self._local_kernel_size(parts) == self.input_dilation > 1:
            return False
        return max(halos) <= self.input // parts

    def compute_halos(self, parts: int) -> tuple[tuple[int, int], tuple[int, int]]:
        """The inputs that a part needs of the parts before and after it, and its padding then."""
        own = self.input // parts
        outputs = self.output // parts if self.splits_output else self.output
        # The first and last position that it reads, counted in its own dilated input.
        first = -self.padding_before
        last = (
            first
            + (outputs - 1) * self.stride
            + (self._local_kernel_size(parts) - 1) * self.kernel_dilation
        )
        before = max(-first, 0) // self.input_dilation
        after = max(last // self.input_dilation - (own - 1), 0)
        padding = (
            -first - before * self.input_dilation,
            last - (own - 1 + after) * self.input_dilation,
        )
        return (before, after), padding

    def _local_kernel_size(self, parts: int) -> int:
        return self.kernel // parts if self.splits_kernel else self.kernel


class EinsumContraction(NamedTuple):
    """A matmul or a convolution.

    Attributes:
      arrays: Its two operands and its result.
      indices: The index of each dim of each array; None for a dim that has to stay whole.
      windows: The spatial dims of a convolution.
      num_groups: Its number of groups.
    """

    arrays: Sequence[GraphArray]
    indices: Sequence[Sequence[EinsumIndex | None]]
    spatial_dims: Sequence[ConvSpatialDim] = ()
    num_groups: int = 1

    def layouts(self, division: IndexPartitioning) -> list[AxesPerDim]:
        """The layouts of the three arrays under a division."""
        return [tuple(() if x is None else division.get(x, ()) for x in xs) for xs in self.indices]

    def summed_axes(self, division: IndexPartitioning) -> Axes:
        """The axes along which the devices' results are terms of a sum."""
        return sum((axes for x, axes in division.items() if x not in self.indices[-1]), ())

    def can_split(self, index: EinsumIndex, parts: int) -> bool:
        """Whether an index can be split into this number of parts, if need be after padding."""
        if isinstance(index, int):
            return self.spatial_dims[index].can_split(parts)
        return index != GROUPS or self.num_groups % parts == 0


def describe_matmul(node: GraphNode) -> EinsumContraction:
    """The contraction of a ``dot_general``."""
    summed, batched = node.params["dimension_numbers"]
    operands: list[list[str]] = []
    free: list[str] = []
    for side, array in enumerate(node.operands):
        shared = {dim: f"summed {i}" for i, dim in enumerate(summed[side])}
        shared |= {dim: f"batched {i}" for i, dim in enumerate(batched[side])}
        own = {dim: f"free {side} {dim}" for dim in range(len(array.dims)) if dim not in shared}
        operands.append([(shared | own)[dim] for dim in range(len(array.dims))])
        free += own.values()
    result = [f"batched {i}" for i in range(len(batched[0]))] + free
    return EinsumContraction((*node.operands, *node.results), (*operands, result))


def describe_grouped_dot(node: GraphNode) -> EinsumContraction:
    """The contraction of jdml's ragged matmul, of which a device needs all groups."""
    indices = [[None if x == GROUP else x for x in names] for names in node.params["indices"][:3]]
    return EinsumContraction((*node.operands[:2], *node.results), indices)


def describe_convolution(node: GraphNode) -> EinsumContraction:
    """The contraction of a ``conv_general_dilated``."""
    arrays, params = (*node.operands, *node.results), node.params
    orders = params["dimension_numbers"]
    # Each array's order has two dims of rows or features, and then the spatial dims.
    named: list[list[EinsumIndex | None]] = [
        [BATCH, IN_FEATURES],
        [OUT_FEATURES, IN_FEATURES],
        [BATCH, OUT_FEATURES],
    ]
    if params["feature_group_count"] > 1:
        named = [[BATCH, GROUPS], [GROUPS, None], [BATCH, GROUPS]]
    elif params["batch_group_count"] > 1:
        named = [[GROUPS, IN_FEATURES], [GROUPS, IN_FEATURES], [None, GROUPS]]
    windows = []
    for i, (before, _) in enumerate(params["padding"]):
        sizes = [array.shape[order[2 + i]] for array, order in zip(arrays, orders, strict=True)]
        steps = [params[name][i] for name in ("window_strides", "lhs_dilation", "rhs_dilation")]
        window = ConvSpatialDim._make([*sizes, *steps, before])
        windows.append(window)
        is_split = (window.splits_kernel, window.splits_output)
        for names, has_index in zip(named, (any(is_split), *is_split), strict=True):
            names.append(i if has_index else None)
    indices = [
        [names[order.index(dim)] for dim in range(len(order))]
        for names, order in zip(named, orders, strict=True)
    ]
    num_groups = params["feature_group_count"] * params["batch_group_count"]
    return EinsumContraction(arrays, indices, windows, num_groups)


def partition_contraction(
    contraction: EinsumContraction, layouts: Sequence[AxesPerDim], sizes: Mapping[str, int]
) -> IndexPartitioning:
    """Gives each axis to the index that it splits in most arrays, or else in the largest one."""
    splits: dict[tuple[str, EinsumIndex], list[int]] = collections.defaultdict(list)
    orders: dict[EinsumIndex, list[Axes]] = collections.defaultdict(list)
    arrays = zip(contraction.arrays, contraction.indices, layouts, strict=True)
    for array, indices, layout in sorted(arrays, key=lambda x: -x[0].size):
        for index, axes in zip(indices, layout, strict=True):
            if index is not None:
                orders[index].append(axes)
                for axis in axes:
                    splits[axis, index].append(array.size)

    def support(pair: Any) -> tuple[int, int]:
        return len(splits[pair]), sum(splits[pair])

    chosen: dict[EinsumIndex, list[str]] = collections.defaultdict(list)
    for axis, index in sorted(splits, key=support, reverse=True):
        is_free = not any(axis in axes for axes in chosen.values())
        parts = math.prod(sizes[x] for x in (*chosen[index], axis))
        if is_free and contraction.can_split(index, parts):
            chosen[index].append(axis)
    # The same axes in another order would move the largest array.
    return {x: tuple(sorted(axes, key=sum(orders[x], ()).index)) for x, axes in chosen.items()}


def is_safe_for_xla(
    contraction: EinsumContraction,
    layouts: Sequence[AxesPerDim],
    division: IndexPartitioning,
    axes: set[str],
) -> bool:
    """Whether a matmul has layouts for which no sweep has found a wrong result.

    These are the layouts of the division itself, with one of FSDP's two exchanges: the operands are
    gathered along dims that the division leaves whole, or the sum is scattered along such dims.
    ``axes`` are all that XLA divides the matmul over.
    """
    is_moved = []
    for layout, divided in zip(layouts, contraction.layouts(division), strict=True):
        differing = [wanted for x, wanted in zip(layout, divided, strict=True) if x != wanted]
        if any(differing):
            return False
        is_moved.append(bool(differing))
    *is_gathered, is_scattered = is_moved
    if not is_scattered:
        return True
    # XLA sets aside the axes of batched dims first. The devices along one other axis have only one
    # order, which it cannot confuse.
    left, right, _ = contraction.indices
    settled = {axis for x in division if x in left and x in right for axis in division[x]}
    return not any(is_gathered) and len(axes - settled) <= 1
