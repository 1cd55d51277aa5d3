"""Removes the global sort from a dropless mixture of experts, so that tokens stay on their device.

::

    order = argsort(experts)                           # before
    y = ragged_dot(x[order // k], w, bincount(experts))[argsort(order)]

    y = grouped_dot(repeat(x, k), w, experts)          # after

The sort looks as if it mixed the examples of the batch, so XLA sends each token to any device, and
the batch cannot be split into micro-batches. Afterwards, each token is treated independently.

Values and gradients are preserved up to rounding; ``sort_cancellation`` has the identities. A sort
is left as it is if an unknown operation needs the experts' results in sorted order. The pass enters
loops, branches and checkpoints. It skips a ``shard_map``, whose sort is local already.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn

from jdml.compiler.analysis.residuals import num_bytes
from jdml.compiler.loss_passes.ragged_dot.editor import JaxprEditor, can_inline
from jdml.compiler.loss_passes.ragged_dot.sort_cancellation import SortCancellation
from jdml.compiler.loss_passes.ragged_dot.support import is_nonempty_ragged_dot
from jdml.kernels.experts.backends import Backend
from jdml.tracing.dataflow import collect_outputs
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, has_custom_rules
from jdml.tracing.walk import (
    Atom,
    describe_location,
    get_bodies,
    get_shape,
    get_size,
    replace_body,
    replace_equations,
    walk_bodies,
)


class GlobalRouting(NamedTuple):
    """A mixture of experts that still depends on the order of the global batch.

    Attributes:
      line: The source line of its first ``ragged_dot``.
      reason: What has kept its sort, as a clause with a source line.
      moved_bytes: The bytes that a forward pass puts into or takes out of the sorted order.
    """

    line: str
    reason: str
    moved_bytes: int


def route_locally(jaxpr: Jaxpr, backend: Backend) -> tuple[Jaxpr, list[GlobalRouting]]:
    """Returns the rewritten jaxpr, and the mixtures whose routing is still global."""
    if not _find_ragged_dot(jaxpr.eqns):
        return jaxpr, []
    jaxpr, remaining = _route_nested(jaxpr, backend)
    if not _find_ragged_dot(jaxpr.eqns):
        return jaxpr, remaining
    editor = JaxprEditor(jaxpr)
    attempt = SortCancellation(editor, backend)
    live = editor.find_live_equations()
    reason = _describe_obstacle(attempt, live)
    # Keep a sort that belongs to no mixture, or whose matmuls would run in both orders.
    cancelled = set(attempt.matmuls.values()).difference(map(attempt.matmuls.get, live))
    positions = {position for sort, position in attempt.sorts.items() if sort in cancelled}
    if len(positions) < len(attempt.sorts):
        SortCancellation(editor := JaxprEditor(jaxpr), backend, positions)
    live = editor.find_live_equations()
    if reason and (matmul := _find_ragged_dot([*live, *editor.equations])):
        lengths = {get_shape(matmul.invars[0])[0], *(x.num_rows for x in attempt.sorts)}
        if moved_bytes := _count_moved_bytes(live, lengths, get_size(matmul.invars[2])):
            remaining.append(GlobalRouting(describe_location(matmul), reason, moved_bytes))
    return (editor.finish() if positions else jaxpr), remaining


def _find_ragged_dot(equations: Sequence[JaxprEqn]) -> JaxprEqn | None:
    """Returns the first ``ragged_dot`` in these equations or their bodies."""
    for equation in equations:
        if found := next(filter(is_nonempty_ragged_dot, (equation, *walk_bodies(equation))), None):
            return found
    return None


def _is_skipped(equation: JaxprEqn) -> bool:
    return has_custom_rules(equation) or get_op_kind(equation) is OpKind.SHARD_MAP


def _route_nested(jaxpr: Jaxpr, backend: Backend) -> tuple[Jaxpr, list[GlobalRouting]]:
    """Applies the pass to each body that the editor will not inline, such as a scan's."""
    equations, remaining = [], []
    for equation in jaxpr.eqns:
        route = _route_nested if can_inline(equation) else route_locally
        repeats = equation.params["length"] if get_op_kind(equation) is OpKind.SCAN else 1
        for body in () if _is_skipped(equation) else get_bodies(equation):
            new, found = route(body.jaxpr, backend)
            remaining += [x._replace(moved_bytes=repeats * x.moved_bytes) for x in found]
            if new is not body.jaxpr:
                equation = replace_body(equation, body._replace(jaxpr=new))
        equations.append(equation)
    return replace_equations(jaxpr, equations), remaining


def _describe_obstacle(attempt: SortCancellation, live: list[JaxprEqn]) -> str:
    """Names the first equation that needs the global order; returns "" if there is none."""
    has_own_matmuls = any(map(is_nonempty_ragged_dot, live))
    routing_sorts, computed = set(attempt.matmuls.values()), set(collect_outputs(live))
    for equation in live:
        if sort := attempt.unknown_uses.get(equation):
            # An unknown operation before the first matmul hides that the sort belongs to it.
            is_routing = sort in routing_sorts or (has_own_matmuls and not routing_sorts)
            if is_routing or _find_ragged_dot([equation]):
                return f"jdml has no rule for {_describe(equation)} on sorted rows"
        is_unmatched = is_nonempty_ragged_dot(equation) and equation not in attempt.matmuls
        # With one vector of sizes for each example, the model sorts within the examples.
        if is_unmatched and len(get_shape(equation.invars[2])) == 1:
            return "its rows do not come from an argsort of the experts"
    for equation, sort, variable, problem in attempt.obstacles:
        if variable in computed and sort in routing_sorts:
            return f"{_describe(equation)} {problem}"
    return ""


def _describe(equation: JaxprEqn) -> str:
    return f"the {get_primitive_name(equation)} at {describe_location(equation)}"


def _count_moved_bytes(
    equations: Sequence[JaxprEqn], lengths: Collection[int], num_groups: int
) -> int:
    """Adds up the sorts, gathers and scatters that move one of these numbers of rows."""

    def has_all_rows(vector: Atom) -> bool:  # Indices have a last dim of size 1.
        return get_shape(vector)[1:] in ((), (1,)) and get_size(vector) in lengths

    total = 0
    for equation in equations:
        kind, operands = get_op_kind(equation), equation.invars
        if has_custom_rules(equation):
            total += _count_moved_bytes(get_bodies(equation)[0].jaxpr.eqns, lengths, num_groups)
        elif get_primitive_name(equation) == "sort" and has_all_rows(operands[0]):
            total += sum(map(num_bytes, equation.outvars))
        elif kind in (OpKind.GATHER, OpKind.SCATTER) and has_all_rows(operands[1]):
            rows = equation.outvars[0] if kind is OpKind.GATHER else operands[2]
            # Every device has a table with one row per expert.
            is_per_expert = get_shape(operands[0])[0] == num_groups
            total += 0 if is_per_expert else num_bytes(rows)
    return total
