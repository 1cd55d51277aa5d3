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
"""

import functools
import math

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.partial_gradients.arrays import constrain_to_spec
from jdml.tracing.graph import GraphArray, MatmulOp
from jdml.tracing.interpret import bind, trace_replacement


class CopiedExperts:
    """The replacement for one batched matmul whose compute layout needs copies of the experts."""

    def __init__(self, partitioning: ContractionPartitioning, op: MatmulOp, mesh: Mesh) -> None:
        self._partitioning, self._op, self._mesh = partitioning, op, mesh
        self._placement = placement = partitioning.placement
        copies = partitioning.get_expert_copies(op)
        assert copies is not None
        self._copies = copies
        # The axes that shard these dims besides, which come first in their specs.
        layout = partitioning.get_compute_layout(op)
        self._expert_shards = placement.count_shards(placement.get_model_axes(copies.experts))
        self._row_shards = placement.count_shards(a for a in layout if layout[a] == copies.rows)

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
        layouts = [self._partitioning.get_array_layout(array, self._op)]
        default = self._placement.get_default_layout(array)
        # Only a layout that shards neither of the two changed dims survives the folding.
        is_kept = {self._copies.experts, self._copies.rows}.isdisjoint(default.values())
        if is_kept and self._partitioning.get_region_layout(array) is None:
            layouts = self._placement.list_reshard_steps(array, default, layouts[0])
        for layout in layouts if is_operand else reversed(layouts):
            spec = self._placement.make_spec(GraphArray(array.dims, x.shape, x.dtype), layout)
            x = x if spec is None else constrain_to_spec(x, spec, self._mesh)
        return x

    def _find_dims(self, array: GraphArray) -> tuple[int, int | None]:
        """Returns the positions of the experts and of the rows. A kernel has no rows."""
        groups, rows = self._placement.dim_groups.get_groups(array), self._copies.rows
        return groups.index(self._copies.experts), groups.index(rows) if rows in groups else None

    def _fold(self, x: jax.Array, array: GraphArray) -> jax.Array:
        """Multiplies the experts by the number of copies, and divides the rows by it."""
        (experts, rows), count = self._find_dims(array), self._copies.number
        if rows is None:
            parts = _split(x, experts, self._expert_shards, 1)
            shape = (*parts.shape[: experts + 1], count, *parts.shape[experts + 2 :])
            return _merge(jnp.broadcast_to(parts, shape), experts, 3)
        return _move_factor(x, count, (rows, self._row_shards), (experts, self._expert_shards))

    def _unfold(self, x: jax.Array, array: GraphArray) -> jax.Array:
        """The transpose of :meth:`_fold`."""
        (experts, rows), count = self._find_dims(array), self._copies.number
        if rows is None:
            parts = _split(x, experts, self._expert_shards, count)
            return _merge(parts.sum(experts + 1), experts, 2)
        return _move_factor(x, count, (experts, self._expert_shards), (rows, self._row_shards))


def _move_factor(
    x: jax.Array, factor: int, source: tuple[int, int], target: tuple[int, int]
) -> jax.Array:
    """Moves a factor between two dims, each given as ``(position, product of earlier factors)``."""
    dims = source[0], target[0]
    x = jnp.moveaxis(x, dims, (0, 1))
    rest = x.shape[2:]
    x = x.reshape(source[1], factor, -1, target[1], x.shape[1] // target[1], *rest)
    x = jnp.moveaxis(x, 1, 3)
    return jnp.moveaxis(x.reshape(math.prod(x.shape[:2]), -1, *rest), (0, 1), dims)


def _split(x: jax.Array, dim: int, first: int, second: int) -> jax.Array:
    return x.reshape(*x.shape[:dim], first, second, -1, *x.shape[dim + 1 :])


def _merge(x: jax.Array, dim: int, count: int) -> jax.Array:
    return jax.lax.collapse(x, dim, dim + count)
