"""Decides what each mesh axis does in a grouped matmul.

A *row axis* shards the rows. If it also shards the group dim of the kernels, it is an *expert
axis*. If it shards another dim of the kernels, as in FSDP, they are gathered. The remaining axes
can shard features, as in tensor parallelism.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
from jax.extend.core import JaxprEqn

from jdml.sharding.mesh import SEQ
from jdml.sharding.xla_workarounds.sharding_estimate import (
    Axes,
    AxesPerDim,
    ShardingEstimate,
    without_axes,
)
from jdml.tracing.graph import GraphArray
from jdml.tracing.interpret import bind
from jdml.tracing.ragged import GROUP, PARTIAL


class RowLayout(NamedTuple):
    """The row axes of a grouped matmul, and the expert axes among them."""

    row_axes: Axes
    expert_axes: Axes

    @property
    def partial_axes(self) -> Axes:
        """The axes over which the gradient of a kernel must be summed."""
        return tuple(axis for axis in self.row_axes if axis not in self.expert_axes)

    def split_axes(self, layout: AxesPerDim) -> tuple[AxesPerDim, AxesPerDim]:
        """Splits a kernel's layout into the axes that stay sharded, and those that are gathered."""
        gathered = tuple(tuple(axis for axis in x if axis in self.partial_axes) for x in layout)
        return without_axes(layout, self.row_axes), gathered


def get_kernel_position(matmul: JaxprEqn) -> int:
    """Returns which of ``(left, right, result)`` has the group dim: a kernel or its gradient."""
    return next(i for i, names in enumerate(matmul.params["indices"][:3]) if GROUP in names)


def choose_row_layout(
    matmul: JaxprEqn, kernel: GraphArray | None, estimate: ShardingEstimate
) -> RowLayout:
    """Returns the layout of a grouped matmul whose kernel, or its gradient, is ``kernel``.

    It follows from the largest weight with these groups, so all matmuls of a layer agree on it.
    """
    expert_axes: Axes = ()
    if kernel is not None:
        names = matmul.params["indices"][get_kernel_position(matmul)]
        group = estimate.dim_groups.get_groups(kernel)[names.index(GROUP)]
        expert_axes = estimate.get_stored_axes(group)
    # The rows are tokens, so the axis of context parallelism can shard them too.
    axes = (*estimate.batch_axes, *([SEQ] if SEQ in estimate.sizes else []))
    if (partial_axes := matmul.params.get("partial_axes")) is not None:
        # An earlier pass has fixed these. Other axes that shard the rows are expert axes.
        row_axes = tuple(dict.fromkeys((*axes, *partial_axes, *expert_axes)))
        return RowLayout(row_axes, tuple(x for x in row_axes if x not in partial_axes))
    row_axes = tuple(dict.fromkeys((*axes, *expert_axes)))
    if matmul.params["num_groups"] % math.prod(estimate.sizes[x] for x in expert_axes):
        return RowLayout(row_axes, ())
    return RowLayout(row_axes, tuple(x for x in row_axes if x in expert_axes))


def with_partial_sums(matmul: JaxprEqn, axes: Axes, count: int) -> Callable[..., jax.Array]:
    """Returns a kernel gradient as a function that leaves ``count`` partial sums over ``axes``."""
    indices = matmul.params["indices"]
    params = matmul.params | {
        "indices": indices._replace(result=(PARTIAL, *indices.result)),
        "partial_axes": axes,
        "num_partials": count,
    }
    return lambda *operands: bind(matmul, operands, params)[0]
