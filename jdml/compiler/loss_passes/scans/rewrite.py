"""Replaces associative scans with a form in which each device of ``seq`` scans its own shard.

JAX's algorithm slices and pads the whole dim at every level, so XLA exchanges rows each time::

    h = associative_scan(combine, x)              # before

    totals = reduce(combine, x.reshape(shards, -1), axis=1)           # after
    prefixes = exclusive_scan(combine, all_gather(totals))
    h = scan(combine, x.reshape(shards, -1), prefixes, axis=1).reshape(-1)

JAX differentiates ``cumprod``, ``cummax``, ``cummin`` and ``cumlogsumexp`` as associative scans, so
those of floats are replaced too. ``xla_workarounds`` partitions the other cumulative operations.

Values and gradients are preserved up to rounding, whichever dim ``seq`` shards. A scan stays as it
is if it is short, is inside a ``shard_map``, or is not recognized with certainty (``matching``).
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh

from jdml.compiler.analysis.associative_scans import is_in_associative_scan
from jdml.compiler.analysis.pallas_grids import PALLAS_CALL
from jdml.compiler.gradient_passes.xla_workarounds.cumulative import CUMULATIVE_OPERATIONS
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.loss_passes.scans.blocks import ShardedScan
from jdml.compiler.loss_passes.scans.matching import (
    CombineCall,
    ScanMatch,
    ScannedArray,
    match_scans,
)
from jdml.sharding.constrain import is_axis_bound
from jdml.sharding.mesh import SEQ
from jdml.tracing.dataflow import collect_outputs, remove_dead_code
from jdml.tracing.interpret import read_values, run_equations, trace_replacement
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, has_effects
from jdml.tracing.walk import (
    get_aval,
    get_shape,
    is_float,
    map_bodies,
    replace_equations,
    walk_equations,
)

_MIN_LENGTH = 16
"""A shorter scan has too few levels to be matched."""


def parallelize_scans[Function: Callable[..., Any]](function: Function, mesh: Mesh) -> Function:
    """Returns ``function`` with scans that suit the ``seq`` axis of ``mesh``."""

    def rewrite(jaxpr: Jaxpr, is_weight: list[bool]) -> Jaxpr:
        return jaxpr if is_axis_bound(SEQ) else _rewrite_scans(jaxpr, mesh)

    return with_rewritten_jaxpr(function, rewrite)


def has_scans(jaxpr: Jaxpr) -> bool:
    """Checks whether :func:`parallelize_scans` may find something to replace."""
    equations = walk_equations(jaxpr, _is_manual)
    return any(_is_differentiated_as_scan(x) or is_in_associative_scan(x) for x in equations)


def _rewrite_scans(jaxpr: Jaxpr, mesh: Mesh) -> Jaxpr:
    rewrite_body = functools.partial(_rewrite_scans, mesh=mesh)
    equations = [x if _is_manual(x) else map_bodies(x, rewrite_body) for x in jaxpr.eqns]
    replacements: dict[JaxprEqn, list[JaxprEqn]] = {}
    for match in match_scans(equations):
        replacements |= _replace_scan(match, equations, mesh)
    for equation in filter(_is_differentiated_as_scan, equations):
        replacements[equation] = _replace_cumulative(equation, mesh)
    if replacements:
        equations = [new for old in equations for new in replacements.get(old, [old])]
        equations = remove_dead_code(equations, jaxpr.outvars, has_effects)
    return replace_equations(jaxpr, equations)


def _is_manual(equation: JaxprEqn) -> bool:
    return get_op_kind(equation) is OpKind.SHARD_MAP or get_primitive_name(equation) == PALLAS_CALL


def _is_differentiated_as_scan(equation: JaxprEqn) -> bool:
    name = equation.primitive.name
    if name not in CUMULATIVE_OPERATIONS or name == "cumsum":
        return False
    result = equation.outvars[0]
    return is_float(result.aval) and _can_replace(result, equation.params["axis"])


def _can_replace(array: Var, dim: int) -> bool:
    aval = get_aval(array)
    return aval.shape[dim] >= _MIN_LENGTH and aval.size > 0 and not aval.sharding.mesh.explicit_axes


def _replace_cumulative(equation: JaxprEqn, mesh: Mesh) -> list[JaxprEqn]:
    operation = CUMULATIVE_OPERATIONS[equation.primitive.name]
    axis = equation.params["axis"]
    scan = ShardedScan(
        functools.partial(jax.tree.map, operation), 1, equation.params["reverse"], mesh
    )

    def accumulate(array: jax.Array) -> jax.Array:
        (result,) = scan([jnp.moveaxis(array, axis, 0)])
        return jnp.moveaxis(result, 0, axis)

    return trace_replacement(accumulate, equation)


def _replace_scan(
    match: ScanMatch, equations: Sequence[JaxprEqn], mesh: Mesh
) -> dict[JaxprEqn, list[JaxprEqn]]:
    """Returns replacements for the equations that define the scan's results."""
    call = match.combine
    if not all(_can_replace(x.variable, _get_scanned_dim(x, call)) for x in match.inputs):
        return {}
    reversed_match = _remove_reversals(match, equations)
    inputs, results, _ = reversed_match or match
    operands = [*(x.variable for x in inputs), *call.closed_over]
    outvars = [x.variable for x in results]
    replaced = [x for x in equations if not set(outvars).isdisjoint(x.outvars)]
    if not set(operands).isdisjoint(collect_outputs(equations[equations.index(replaced[0]) :])):
        return {}

    def get_order(array: ScannedArray) -> list[int]:
        scanned = _get_scanned_dim(array, call)
        return [scanned, *(dim for dim in array.dims if dim != scanned)]

    def scan(*arrays: jax.Array) -> list[jax.Array]:
        combine = functools.partial(_evaluate_combine, call, arrays[len(inputs) :])
        length = get_shape(call.first[0])[call.axes[0]]
        leaves = [arrays[x.leaf].transpose(get_order(x)) for x in inputs]
        leaves = ShardedScan(combine, length, reversed_match is not None, mesh)(leaves)
        return [leaves[x.leaf].transpose(np.argsort(get_order(x)).tolist()) for x in results]

    whole = replaced[0].replace(invars=[*operands], outvars=outvars)
    return {x: [] for x in replaced} | {replaced[0]: trace_replacement(scan, whole)}


def _get_scanned_dim(array: ScannedArray, call: CombineCall) -> int:
    return array.dims[call.axes[array.leaf]]


def _remove_reversals(match: ScanMatch, equations: Sequence[JaxprEqn]) -> ScanMatch | None:
    """Returns the arrays outside of the ``rev`` equations, if all of them have one."""
    reversals = [x for x in equations if x.primitive.name == "rev"]

    def find_other_side(array: ScannedArray) -> ScannedArray | None:
        for equation in reversals:
            sides = [equation.invars[0], equation.outvars[0]]
            inner, outer = sides if array in match.results else reversed(sides)
            is_along_scan = equation.params["dimensions"] == (
                _get_scanned_dim(array, match.combine),
            )
            if inner is array.variable and is_along_scan and isinstance(outer, Var):
                return array._replace(variable=outer)
        return None

    inputs = list(filter(None, map(find_other_side, match.inputs)))
    results = list(filter(None, map(find_other_side, match.results)))
    if len(inputs) < len(match.inputs) or len(results) < len(match.results):
        return None
    return ScanMatch(inputs, results, match.combine)


def _evaluate_combine(
    call: CombineCall,
    closed_over: Sequence[jax.Array],
    first: list[jax.Array],
    second: list[jax.Array],
) -> list[jax.Array]:
    """Applies the scan's function to leaves that have the scanned dim first."""
    values = dict(zip(call.closed_over, closed_over, strict=True))
    for variables, leaves in ((call.first, first), (call.second, second)):
        for variable, leaf, axis in zip(variables, leaves, call.axes, strict=True):
            values[variable] = jnp.moveaxis(leaf, 0, axis)
    results = read_values(run_equations(call.equations, values), call.results)
    return [jnp.moveaxis(x, axis, 0) for x, axis in zip(results, call.axes, strict=True)]
