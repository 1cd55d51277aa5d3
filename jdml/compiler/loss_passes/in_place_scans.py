"""Makes a scan update a stacked array in place, such as the KV cache of scanned layers.

A scan that takes a stack as ``xs`` and returns it as ``ys`` allocates a new stack, and copies each
row into it. For one new token, that moves the whole cache several times. This pass carries the
stack instead, and writes only what changes::

    # before                                  # after
    def layer(x, row):                        def layer((x, stack), index):
        row = row.at[:, position].set(new)        stack = stack.at[index, :, position].set(new)
        return attend(x, row), row                return (attend(x, stack[index]), stack), None

The values stay the same. It is only for code that is not differentiated, because a backward pass
would store the carry of every iteration. A row stays as it is if its old value has another reader,
since XLA would then copy the whole stack in each iteration.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.compiler.loss_passes.calls import with_optional_rewrite
from jdml.tracing.components import group_by_each
from jdml.tracing.dataflow import filter_variables
from jdml.tracing.inlining import InlinedJaxpr, has_inlinable_body
from jdml.tracing.interpret import bind, evaluate, is_plain_call, trace_replacement
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, is_checkpoint
from jdml.tracing.walk import get_scan_counts, rewrite_jaxpr, walk_bodies


class _UpdatedStack(NamedTuple):
    """A stacked operand of a scan, and the stacked result that is its update.

    Attributes:
      operand, result: Their positions in the equation.
      writes: The equations of the body that lead from the old row to the new one.
    """

    operand: int
    result: int
    writes: list[JaxprEqn]


def with_in_place_scans(function: Callable[..., Any]) -> Callable[..., Any]:
    """Applies :func:`update_stacks_in_place` whenever the function is traced."""
    return with_optional_rewrite(function, update_stacks_in_place, "update a cache in place")


def update_stacks_in_place(jaxpr: Jaxpr) -> Jaxpr:
    """Rewrites each scan, at any depth, that updates rows of a stacked operand."""
    return rewrite_jaxpr(jaxpr, _rewrite_scan, skip=has_own_types)


def has_own_types(equation: JaxprEqn) -> bool:
    """Checks for code whose arrays have manual or Explicit axes, which the new carry would lack."""
    if get_op_kind(equation) is OpKind.SHARD_MAP:
        return True
    if get_op_kind(equation) is not OpKind.SCAN:
        return False
    meshes = (x.aval.sharding.mesh for x in equation.outvars if hasattr(x.aval, "sharding"))
    return any(mesh.explicit_axes or mesh.manual_axes for mesh in meshes)


def _rewrite_scan(scan: JaxprEqn) -> list[JaxprEqn]:
    if get_op_kind(scan) is not OpKind.SCAN or scan.params["length"] == 0:
        return [scan]
    num_constants, num_carries = get_scan_counts(scan)
    num_unstacked = num_constants + num_carries
    if len(scan.invars) == num_unstacked or len(scan.outvars) == num_carries:
        return [scan]
    flat = InlinedJaxpr(scan.params["jaxpr"], _is_call_with_write)
    body = flat.rebuild(flat.equations)
    stacks = _find_updated_stacks(body, num_unstacked, num_carries)
    if not stacks:
        return [scan]
    return trace_replacement(lambda *operands: _scan_in_place(scan, body, stacks, operands), scan)


def is_write(equation: JaxprEqn) -> bool:
    """Checks for an operation that replaces a part of an array."""
    name = get_primitive_name(equation)
    return name in ("dynamic_update_slice", "select_n") or get_op_kind(equation) is OpKind.SCATTER


def _is_call_with_write(equation: JaxprEqn) -> bool:
    if not (is_plain_call(equation) or is_checkpoint(equation)) or not has_inlinable_body(equation):
        return False
    return any(map(is_write, walk_bodies(equation)))


def _find_updated_stacks(body: Jaxpr, num_unstacked: int, num_carries: int) -> list[_UpdatedStack]:
    """Follows each stacked operand through the writes that are its only readers."""
    readers = group_by_each(body.eqns, lambda equation: filter_variables(equation.invars))
    results = filter_variables(body.outvars)
    stacks: list[_UpdatedStack] = []
    for operand in range(num_unstacked, len(body.invars)):
        row = body.invars[operand]
        writes: list[JaxprEqn] = []
        while row not in results and len(readers[row]) == 1 and _updates(readers[row][0], row):
            writes.append(readers[row][0])
            (row,) = writes[-1].outvars
        positions = [index for index, result in enumerate(body.outvars) if result is row]
        is_shared = any(write in stack.writes for stack in stacks for write in writes)
        if writes and positions and positions[-1] >= num_carries and not is_shared:
            stacks.append(_UpdatedStack(operand, positions[-1], writes))
    return stacks


def _updates(equation: JaxprEqn, row: Var) -> bool:
    if not is_write(equation) or equation.outvars[0].aval != row.aval:
        return False
    is_selection = get_primitive_name(equation) == "select_n"
    return (equation.invars[0] is row) != is_selection


def _scan_in_place(
    scan: JaxprEqn, body: Jaxpr, stacks: Sequence[_UpdatedStack], operands: Sequence[Any]
) -> list[Any]:
    num_constants, num_carries = get_scan_counts(scan)
    num_unstacked = num_constants + num_carries
    stack_by_write = {write: stack.result for stack in stacks for write in stack.writes}
    scanned = dict(enumerate(operands[num_unstacked:], start=num_unstacked))
    initial = {stack.result: scanned.pop(stack.operand) for stack in stacks}

    def iteration(state: tuple[list[Any], dict[int, Any]], xs: tuple[Any, dict[int, Any]]) -> Any:
        carries, carried = state
        index, rows = xs
        carried = dict(carried)
        rows = rows | {stack.operand: _read_row(carried[stack.result], index) for stack in stacks}

        def write_in_place(equation: JaxprEqn, values: list[Any]) -> list[Any] | None:
            if (result := stack_by_write.get(equation)) is None:
                return None
            carried[result] = _write_row(equation, values, carried[result], index)
            return [_read_row(carried[result], index)]

        arguments = [*operands[:num_constants], *carries, *(rows[i] for i in sorted(rows))]
        results = evaluate(body, arguments, write_in_place)
        others = {i: results[i] for i in range(num_carries, len(results)) if i not in carried}
        return (results[:num_carries], carried), others

    options = {name: scan.params[name] for name in ("length", "reverse", "unroll")}
    indices = jnp.arange(options["length"], dtype=jnp.int32)
    state = list(operands[num_constants:num_unstacked]), initial
    (carries, carried), others = jax.lax.scan(iteration, state, (indices, scanned), **options)
    stacked = carried | others
    results = [*carries, *(stacked[position] for position in sorted(stacked))]
    # JAX returns an unchanged operand itself, but each result needs an equation.
    return [jnp.copy(x) if any(x is operand for operand in operands) else x for x in results]


def _read_row(stack: jax.Array, index: jax.Array) -> jax.Array:
    return jax.lax.dynamic_index_in_dim(stack, index, keepdims=False, allow_negative_indices=False)


def _write_row(write: JaxprEqn, operands: list[Any], stack: jax.Array, index: jax.Array) -> Any:
    """Applies a write of one row to that row of the stack."""
    if get_primitive_name(write) == "select_n":
        (row,) = bind(write, operands)
        return jax.lax.dynamic_update_index_in_dim(
            stack, row, index, 0, allow_negative_indices=False
        )
    if get_primitive_name(write) == "dynamic_update_slice":
        _, update, *starts = operands
        dtype = _choose_index_dtype(*starts)
        starts = [jax.lax.convert_element_type(start, dtype) for start in (index, *starts)]
        return bind(write, [stack, jnp.expand_dims(update, 0), *starts])[0]
    _, indices, updates = operands
    dtype = _choose_index_dtype(indices)
    rows = jnp.broadcast_to(index.astype(dtype), (*indices.shape[:-1], 1))
    indices = jnp.concatenate([rows, indices.astype(dtype)], axis=-1)
    numbers = write.params["dimension_numbers"]
    numbers = numbers._replace(
        inserted_window_dims=(0, *_shift(numbers.inserted_window_dims)),
        scatter_dims_to_operand_dims=(0, *_shift(numbers.scatter_dims_to_operand_dims)),
        operand_batching_dims=_shift(numbers.operand_batching_dims),
    )
    params = write.params | {"dimension_numbers": numbers}
    return bind(write, [stack, indices, updates], params)[0]


def _choose_index_dtype(*indices: Any) -> Any:
    """Returns the dtype of these indices, unless it may be too narrow for the number of rows."""
    dtype = jnp.dtype(jax.typeof(indices[0]).dtype if indices else jnp.int32)
    return dtype if dtype.itemsize >= 4 else jnp.dtype(jnp.int32)


def _shift(dims: Sequence[int]) -> tuple[int, ...]:
    return tuple(dim + 1 for dim in dims)
