"""Keeps expert parallelism when an axis has more devices than there are experts.

A spec cannot give one part of a mesh axis to the experts and another to the rows. So the matmul
gets several *copies* of each expert, each of which takes a share of the rows. With 8 experts on
``fsdp=16``::

    # before: x is [16, 8, c, d], and w is [8, d, h]
    y = einsum("becd,edh->bech", x, w)

    # after
    x = constrain(fold(x), P(None, "fsdp"))            # [8, 16, c, d]
    w = constrain(jnp.tile(w, (2, 1, 1)), P("fsdp"))   # [16, d, h]
    y = unfold(constrain(einsum("becd,edh->bech", x, w), P(None, "fsdp")))

A device then receives one expert instead of all, by an all-to-all of the stored shards. The tokens
stay among 8 neighboring devices. The kernels' gradient is summed over the copies, so the results
change only by rounding. ``partitioning`` decides whether this is cheaper than gathering.

The same rewrite pads the capacity of a shared buffer with zeros, if its shards do not divide it.
"""

import functools
import math
from collections.abc import Set
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.analysis.graph import DimId, GraphArray, MatmulOp
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement, BatchAxisLayout
from jdml.sharding.constrain import constrain_to_spec
from jdml.tracing.interpret import bind, trace_replacement


class ExpertCopies(NamedTuple):
    """How the devices divide a batched matmul of experts.

    Attributes:
      num_copies: Of each expert; 1 if the rows only need padding.
      experts, rows: The dimension groups of the experts and of their rows.
    """

    num_copies: int
    experts: DimId
    rows: DimId
    num_padding_rows: int


def find_expert_copies(
    placement: ArrayPlacement, op: MatmulOp, layout: BatchAxisLayout, expert_groups: Set[DimId]
) -> ExpertCopies | None:
    """Returns the copies and the padding that make ``layout`` valid; None if none help."""
    if not expert_groups or op.kind != "dot" or op.ragged:
        return None
    dim_groups = placement.dim_groups
    kernels = [array for array in op.arrays if not dim_groups.has_batch_dim(array)]
    if len(kernels) != 1:
        return None
    row_arrays = [array for array in op.arrays if array not in kernels]
    sizes = dict(zip(dim_groups.get_groups(row_arrays[0]), row_arrays[0].shape, strict=True))
    experts = next((group for group in sizes if group in expert_groups), None)
    rows = next(group for group in sizes if group in dim_groups.batch)
    if (
        experts is None
        or any(dim_groups.get_groups(array).count(experts) != 1 for array in op.arrays)
        or any(dim_groups.get_groups(array).count(rows) != 1 for array in row_arrays)
        or not {experts, rows}.issuperset(layout.values())
    ):
        return None
    expert_shards, row_shards = (_count_shards(placement, layout, x) for x in (experts, rows))
    num_copies = expert_shards // math.gcd(expert_shards, sizes[experts])
    num_padding_rows = -sizes[rows] % (num_copies * row_shards)
    # A kernel that is stored replicated needs no copies. Padding is only free where the rows are
    # unsharded, as in a shared buffer.
    if num_copies > 1 and not placement.get_default_layout(kernels[0]):
        return None
    if num_padding_rows and rows not in dim_groups.capacity:
        return None
    is_needed = num_copies > 1 or num_padding_rows > 0
    return ExpertCopies(num_copies, experts, rows, num_padding_rows) if is_needed else None


def _count_shards(placement: ArrayPlacement, layout: BatchAxisLayout, group: DimId) -> int:
    axes = [axis for axis in layout if layout[axis] == group]
    return placement.count_shards((*placement.get_model_axes(group), *axes))


class CopiedExperts:
    """The replacement for one batched matmul that runs in ``layout`` on ``copies``.

    Its arrays ``in_region`` already have that layout, and keep it.
    """

    def __init__(
        self,
        placement: ArrayPlacement,
        op: MatmulOp,
        layout: BatchAxisLayout,
        copies: ExpertCopies,
        in_region: Set[GraphArray],
        mesh: Mesh,
    ) -> None:
        self._placement, self._op, self._layout, self._copies = placement, op, layout, copies
        self._in_region, self._mesh = in_region, mesh
        # The other axes on these two dims, which come first in their specs.
        self._expert_shards = _count_shards(placement, {}, copies.experts)
        self._row_shards = _count_shards(placement, layout, copies.rows)

    def replace(self, equation: JaxprEqn) -> list[JaxprEqn]:
        """Returns equations that compute the same result as the matmul's ``equation``."""
        return trace_replacement(functools.partial(self._multiply, equation), equation)

    def _multiply(self, equation: JaxprEqn, *operands: jax.Array) -> jax.Array:
        folded = [
            self._constrain(self._fold(x, array), array, is_operand=True)
            for x, array in zip(operands, self._op.operands.values(), strict=True)
        ]
        (result,) = bind(equation, folded)
        result = self._constrain(result, self._op.result, is_operand=False)
        return self._unfold(result, self._op.result)

    def _constrain(self, x: jax.Array, array: GraphArray, is_operand: bool) -> jax.Array:
        """Reshards a folded array from its default layout to its compute layout, or back."""
        placement, copies = self._placement, self._copies
        if copies.num_copies == 1 and not placement.dim_groups.has_batch_dim(array):
            return x  # An unchanged kernel has the usual constraints.
        default = placement.get_default_layout(array)
        layouts = [placement.restrict_layout(self._layout, array)]
        # Only a layout that shards neither of the two changed dims survives the folding.
        is_kept = {copies.experts, copies.rows}.isdisjoint(default.values())
        if is_kept and array not in self._in_region:
            layouts = placement.list_reshard_steps(array, default, layouts[0])
        for layout in layouts if is_operand else reversed(layouts):
            spec = placement.make_spec(GraphArray(array.dims, x.shape, x.dtype), layout)
            x = x if spec is None else constrain_to_spec(x, spec, self._mesh)
        return x

    def _find_dims(self, array: GraphArray) -> tuple[int, int | None]:
        """Returns the positions of the experts and of the rows. A kernel has no rows."""
        groups, rows = self._placement.dim_groups.get_groups(array), self._copies.rows
        return groups.index(self._copies.experts), groups.index(rows) if rows in groups else None

    def _fold(self, x: jax.Array, array: GraphArray) -> jax.Array:
        """Multiplies the experts by the number of copies, and divides the rows by it."""
        (expert_dim, row_dim), num_copies = self._find_dims(array), self._copies.num_copies
        if row_dim is None:  # Repeat each shard of the kernels.
            shards = _split_dim(x, expert_dim, self._expert_shards, 1)
            shape = (*shards.shape[: expert_dim + 1], num_copies, *shards.shape[expert_dim + 2 :])
            return jax.lax.collapse(jnp.broadcast_to(shards, shape), expert_dim, expert_dim + 3)
        if num_rows := self._copies.num_padding_rows:
            widths = [(0, num_rows if dim == row_dim else 0, 0) for dim in range(x.ndim)]
            x = jax.lax.pad(x, np.zeros((), x.dtype), widths)
        experts, rows = (expert_dim, self._expert_shards), (row_dim, self._row_shards)
        return _move_copies(x, num_copies, source=rows, target=experts)

    def _unfold(self, x: jax.Array, array: GraphArray) -> jax.Array:
        """The transpose of :meth:`_fold`."""
        (expert_dim, row_dim), num_copies = self._find_dims(array), self._copies.num_copies
        if row_dim is None:  # Sum the gradients of the kernels' copies.
            copies = _split_dim(x, expert_dim, self._expert_shards, num_copies)
            return jax.lax.collapse(copies.sum(expert_dim + 1), expert_dim, expert_dim + 2)
        experts, rows = (expert_dim, self._expert_shards), (row_dim, self._row_shards)
        x = _move_copies(x, num_copies, source=experts, target=rows)
        return jax.lax.slice_in_dim(x, 0, array.shape[row_dim], axis=row_dim)


def _move_copies(
    x: jax.Array, num_copies: int, source: tuple[int, int], target: tuple[int, int]
) -> jax.Array:
    """Splits each shard of the source dim into ``num_copies`` parts, and moves them to the target.

    Dims are given as ``(position, number of shards)``. With S and T shards and C copies, the sizes
    ``(S × C × s, T × t)`` become ``(S × s, T × C × t)``.
    """
    (source_dim, source_shards), (target_dim, target_shards) = source, target
    x = jnp.moveaxis(x, (source_dim, target_dim), (0, 1))
    _, target_size, *rest = x.shape
    x = x.reshape(source_shards, num_copies, -1, target_shards, target_size // target_shards, *rest)
    x = jnp.moveaxis(x, 1, 3)  # [S, C, s, T, t] → [S, s, T, C, t]
    x = x.reshape(math.prod(x.shape[:2]), -1, *rest)
    return jnp.moveaxis(x, (0, 1), (source_dim, target_dim))


def _split_dim(x: jax.Array, dim: int, num_shards: int, num_copies: int) -> jax.Array:
    return x.reshape(*x.shape[:dim], num_shards, num_copies, -1, *x.shape[dim + 1 :])
