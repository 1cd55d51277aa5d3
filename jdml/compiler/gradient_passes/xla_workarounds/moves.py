"""Lists the ways of moving data along a sharded dim that XLA partitions correctly.

``tests/one_device/sweep.py`` compares each operation with NumPy on 2 to 16 shards. XLA gets what
that sweep shows to be right:

========================================  ==========================================================
operation                                 is left to XLA if
========================================  ==========================================================
slice                                     it is at least as long as its stride
padding                                   it keeps a row per device, only crops, only appends, or
                                          pads a single row
interior padding                          shards have several rows, it crops none at the start, and
                                          devices read only from their neighbors
pooling and its gradient                  it has a row per device before and after, and no dilated
                                          input; see also ``max_pooling``
update of a range of rows                 the update has a row per device, or a single row
reshape                                   it does not both split rows unevenly and lower the rank
concatenation, split, flip, sort,         always
dynamic slice, gather
========================================  ==========================================================

Otherwise the rows are gathered. If only a few rows are inserted into many, only those few are.

Some of these operations also need equal shardings, and can fail if one array is replicated and
another is sharded: updates, padded pooling, padding that dilates or crops, and slices that drop
only a few last rows. Constraints that leave all dims *open* prevent that without a predicted
layout. XLA then propagates the sharding through the operation, and reshards at a constraint::

    y = pad(x, interior=1)                # before
    y = open(pad(open(x), interior=1))    # after
"""

import functools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.xla_workarounds.indexing import between_barriers
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import constrained, make_open_spec
from jdml.compiler.gradient_passes.xla_workarounds.max_pooling import (
    find_overlapping_dims,
    is_windowed,
    max_pool_gradient_on_shards,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import AxesPerDim
from jdml.sharding.constrain import constrain_to_spec
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape

_PAD, _SLICE, _RESHAPE = "pad", "slice", "reshape"


class RangeUpdate(NamedTuple):
    """Which operand updates a part of the first, and its size along each dim of the first."""

    position: int
    sizes: dict[int, int]


def find_gather_reason(equation: JaxprEqn, dim: int, num_shards: int) -> str | None:
    """Says why the pass gathers a sharded dim of the equation; None if XLA can partition it.

    The result is a phrase such as ``"pooling with fewer rows than devices"``. Convolutions are
    never gathered.
    """
    name, params = get_primitive_name(equation), equation.params
    if name == _PAD:
        size = get_shape(equation.invars[0])[dim]
        before, after, interior = params["padding_config"][dim]
        if interior:
            is_safe = _is_safe_dilation(size, before, after, interior + 1, num_shards)
            return None if is_safe else "interior padding that crops or moves rows far"
        is_safe = _is_safe_padding(size, before, after, num_shards)
        return None if is_safe else "padding that keeps fewer rows than devices"
    if name == _SLICE and params["strides"]:
        length = params["limit_indices"][dim] - params["start_indices"][dim]
        is_safe = length >= params["strides"][dim] or length == 0
        return None if is_safe else "a slice that is shorter than its stride"
    if update := describe_update(equation):
        size, update_size = get_shape(equation.invars[0])[dim], update.sizes.get(dim, 1)
        is_safe = update_size >= min(num_shards, size) or update_size <= 1
        return None if is_safe else "an update of fewer rows than devices"
    if get_op_kind(equation) is not OpKind.WINDOW or not is_windowed(equation, dim):
        return None
    if name == "select_and_scatter":
        return "select_and_scatter with functions of its own"
    if "base_dilation" in params and params["base_dilation"][dim] > 1:
        return "pooling of a dilated input"
    sizes = (get_shape(x)[dim] for x in (equation.invars[0], equation.outvars[0]))
    return None if min(sizes) >= num_shards else "pooling with fewer rows than devices"


def describe_update(equation: JaxprEqn) -> RangeUpdate | None:
    """Recognizes a ``dynamic_update_slice``, and ``x.at[a:b]``, which XLA turns into one."""
    if get_primitive_name(equation) == "dynamic_update_slice":
        return RangeUpdate(1, dict(enumerate(get_shape(equation.invars[1]))))
    if get_op_kind(equation) is not OpKind.SCATTER or len(get_shape(equation.invars[1])) > 1:
        return None
    shape, _, update_shape = map(get_shape, equation.invars)
    inserted = equation.params["dimension_numbers"].inserted_window_dims
    dims = [dim for dim in range(len(shape)) if dim not in inserted]
    sizes = dict(zip(dims, update_shape, strict=True))
    return RangeUpdate(2, sizes) if any(sizes[dim] < shape[dim] for dim in dims) else None


def is_range_gather(equation: JaxprEqn) -> bool:
    """Recognizes a gather that XLA turns into a slice, as in the gradient of ``x.at[a:b]``."""
    if get_primitive_name(equation) != "gather" or len(get_shape(equation.invars[1])) > 1:
        return False
    return not equation.params["dimension_numbers"].collapsed_slice_dims


def is_move_at_risk(equation: JaxprEqn, uneven_counts: Collection[int], mesh: Mesh) -> bool:
    """Checks whether :func:`replace_move` may replace the equation, for some sharding."""
    name = get_primitive_name(equation)
    if name == _RESHAPE:
        return not _is_safe_reshape(equation, uneven_counts)
    if _drops_only_last_rows(equation, uneven_counts):
        return True
    if name in (_PAD, _SLICE) or describe_update(equation):
        dims = range(len(get_shape(equation.invars[0])))
        is_gathered = any(find_gather_reason(equation, dim, mesh.size) for dim in dims)
        return is_gathered or any(_needs_equal_shardings(equation, dim) for dim in dims)
    return get_op_kind(equation) is OpKind.WINDOW


def replace_move(
    equation: JaxprEqn, layouts: Sequence[AxesPerDim], uneven_counts: Collection[int], mesh: Mesh
) -> Callable[..., Any] | None:
    """Returns a replacement for an operation of the module's list; None if XLA is right.

    Args:
      equation: The operation.
      layouts: The predicted layouts of its operands and results.
      uneven_counts: The numbers of shards with which dims may be padded. XLA might give those to
        any dim, against the prediction, so the dims along which it would fail are constrained.
      mesh: The mesh that the operation runs on.
    """
    if get_primitive_name(equation) == _RESHAPE:
        return (
            None if _is_safe_reshape(equation, uneven_counts) else _reshape_in_steps(equation, mesh)
        )
    overlapping = find_overlapping_dims(equation)
    for layout in reversed(layouts):
        if any(layout[dim] for dim in overlapping):
            return max_pool_gradient_on_shards(equation, layout, mesh)
    gathered = []
    needs_constraints = _drops_only_last_rows(equation, uneven_counts)
    for dim, (before, after) in enumerate(zip(layouts[0], layouts[-1], strict=True)):
        shard_counts = {count_shards(before, mesh), count_shards(after, mesh), *uneven_counts} - {1}
        for num_shards in shard_counts:
            if dim in overlapping or find_gather_reason(equation, dim, num_shards):
                gathered.append(dim)
            needs_constraints |= _needs_equal_shardings(equation, dim)
    return _constrain_move(equation, gathered, mesh) if gathered or needs_constraints else None


def _is_safe_padding(size: int, before: int, after: int, num_shards: int) -> bool:
    if before <= 0 and after <= 0:  # It is a slice.
        return True
    if before >= 0 and after >= 0 and (before == 0 or size <= 1):
        return True
    return size + min(before, after, 0) >= num_shards


def _is_safe_dilation(size: int, before: int, after: int, dilation: int, num_shards: int) -> bool:
    if before < 0 or size <= num_shards:
        return False
    shard_size = math.ceil(size / num_shards) * dilation
    result_size = before + (size - 1) * dilation + 1 + after
    # How far each boundary between the result's shards is from that of the dilated operand.
    drift = math.ceil(result_size / num_shards) - shard_size
    return max(before, abs(drift * num_shards - before)) <= shard_size


def _is_safe_reshape(equation: JaxprEqn, uneven_counts: Collection[int]) -> bool:
    source, target = get_shape(equation.invars[0]), get_shape(equation.outvars[0])
    if len(target) >= len(source):
        return True
    # Two dims start at the same place if the dims before them have equally many elements.
    source_sizes = {math.prod(source[:dim]): size for dim, size in enumerate(source) if size > 1}
    for dim, size in enumerate(target):
        source_size = source_sizes.get(math.prod(target[:dim]), size)
        if 1 < size < source_size and source_size % size == 0 and size % math.lcm(*uneven_counts):
            return False
    return True


def _drops_only_last_rows(equation: JaxprEqn, uneven_counts: Collection[int]) -> bool:
    """Checks for a slice that keeps the shards' size, which XLA confuses with its operand."""
    if get_primitive_name(equation) != _SLICE and not is_range_gather(equation):
        return False
    shapes = get_shape(equation.invars[0]), get_shape(equation.outvars[0])
    for size, kept in zip(*shapes, strict=True):
        if kept < size and any(math.ceil(kept / n) == math.ceil(size / n) for n in uneven_counts):
            return True
    return False


def _needs_equal_shardings(equation: JaxprEqn, dim: int) -> bool:
    if update := describe_update(equation):
        return dim in update.sizes and update.sizes[dim] < get_shape(equation.invars[0])[dim]
    if get_primitive_name(equation) == _PAD:
        before, after, interior = equation.params["padding_config"][dim]
        return interior > 0 or min(before, after) < 0
    return get_op_kind(equation) is OpKind.WINDOW and equation.params["padding"][dim][0] != 0


def _constrain_move(equation: JaxprEqn, gathered: Sequence[int], mesh: Mesh) -> Callable[..., Any]:
    """Gathers these dims of the arrays that need it, and leaves all other dims open."""
    dims = range(len(get_shape(equation.outvars[0])))
    operand_spec = result_spec = make_open_spec(dims, gathered)
    operand_specs = [operand_spec if get_shape(x) else None for x in equation.invars]
    if is_range_gather(equation):
        operand_specs[1] = None
    # XLA correctly inserts replicated rows into a sharded array.
    if update := describe_update(equation):
        result_spec = make_open_spec(dims)
        operand_specs = [result_spec, *[None] * (len(equation.invars) - 1)]
        operand_specs[update.position] = make_open_spec(update.sizes, gathered)
    elif get_primitive_name(equation) == _PAD:
        with_result = [dim for dim in gathered if _needs_equal_shardings(equation, dim)]
        result_spec = make_open_spec(dims, with_result)
    scatter = None
    if get_op_kind(equation) is OpKind.SCATTER:  # It has a single index; see `indexing`.
        scatter = between_barriers(functools.partial(equation.primitive.bind, **equation.params))
    result_specs = [result_spec] * len(equation.outvars)
    return constrained(equation, operand_specs, result_specs, mesh, scatter)


def _reshape_in_steps(equation: JaxprEqn, mesh: Mesh) -> Callable[..., jax.Array]:
    """Returns a reshape that first keeps the rank, with trailing dims of size 1."""
    shape = get_shape(equation.outvars[0])

    def reshape(x: jax.Array) -> jax.Array:
        same_rank = shape + (1,) * (x.ndim - len(shape))
        x = jax.lax.reshape(x, same_rank, equation.params["dimensions"])
        # The constraint keeps XLA from merging the two steps.
        return constrain_to_spec(x, make_open_spec(range(x.ndim)), mesh).reshape(shape)

    return reshape
