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

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn

from jdml.rewrite.ragged.editor import JaxprEditor, can_inline
from jdml.rewrite.ragged.sort_cancellation import SortCancellation
from jdml.rewrite.ragged.support import has_custom_rules, is_nonempty_ragged_dot
from jdml.tracing.dataflow import collect_outputs
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.residuals import num_bytes
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    JaxprT,
    describe_location,
    get_bodies,
    get_shape,
    get_size,
    replace_body,
    replace_equations,
    walk_equations,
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


def route_locally(jaxpr: JaxprT, platform: str) -> tuple[JaxprT, list[GlobalRouting]]:
    """Returns the rewritten jaxpr, and the mixtures whose routing is still global."""
    if not any(map(is_nonempty_ragged_dot, walk_equations(jaxpr, _is_skipped))):
        return jaxpr, []
    jaxpr, remaining = _route_nested(jaxpr, platform)
    if not any(map(is_nonempty_ragged_dot, _walk_inlined(jaxpr))):
        return jaxpr, remaining
    editor = JaxprEditor(jaxpr)
    attempt = SortCancellation(editor, platform)
    live = editor.find_live_equations()
    reason = _describe_obstacle(attempt, live)
    # Keep a sort that belongs to no mixture, or whose matmuls would run in both orders.
    cancelled = set(attempt.matmuls.values()).difference(map(attempt.matmuls.get, live))
    numbers = [i for i, sort in enumerate(attempt.sorts) if sort in cancelled]
    if len(numbers) < len(attempt.sorts):
        SortCancellation(editor := JaxprEditor(jaxpr), platform, numbers)
    if reason:
        live = editor.find_live_equations()
        first = next(filter(is_nonempty_ragged_dot, (*live, *editor.equations)))
        if moved_bytes := _count_moved_bytes(live, first):
            remaining.append(GlobalRouting(describe_location(first), reason, moved_bytes))
    return (editor.finish() if numbers else jaxpr), remaining


def _is_skipped(equation: JaxprEqn) -> bool:
    return has_custom_rules(equation) or get_op_kind(equation) is OpKind.SHARD_MAP


def _walk_inlined(jaxpr: AnyJaxpr) -> Iterator[JaxprEqn]:
    """Yields the equations that a ``JaxprEditor`` of this jaxpr would see."""
    return walk_equations(jaxpr, lambda x: bool(get_bodies(x)) and not can_inline(x))


def _route_nested(jaxpr: JaxprT, platform: str) -> tuple[JaxprT, list[GlobalRouting]]:
    """Applies the pass to each body that the editor will not inline, such as a scan's."""
    equations, remaining = [], []
    for equation in jaxpr.eqns:
        route = _route_nested if can_inline(equation) else route_locally
        repeats = equation.params["length"] if get_op_kind(equation) is OpKind.SCAN else 1
        for body in () if _is_skipped(equation) else get_bodies(equation):
            new, found = route(body.jaxpr, platform)
            remaining += [x._replace(moved_bytes=repeats * x.moved_bytes) for x in found]
            if new is not body.jaxpr:
                equation = replace_body(equation, body._replace(jaxpr=new))
        equations.append(equation)
    return replace_equations(jaxpr, equations), remaining


def _describe_obstacle(attempt: SortCancellation, live: list[JaxprEqn]) -> str:
    """Names the first equation that needs the global order; returns "" if there is none."""
    routing_sorts, computed = set(attempt.matmuls.values()), set(collect_outputs(live))
    for equation in live:
        is_matmul = is_nonempty_ragged_dot(equation)
        sort = attempt.unknown_uses.get(equation)
        if sort is not None and (is_matmul or sort in routing_sorts or not routing_sorts):
            return f"jdml has no rule for {_describe(equation)} on sorted rows"
        # With one vector of sizes for each example, the model sorts within the examples.
        if (
            is_matmul
            and equation not in attempt.matmuls
            and len(get_shape(equation.invars[2])) == 1
        ):
            return "its rows do not come from an argsort of the experts in the same loop or branch"
    for equation, sort, variable in attempt.obstacles:
        if variable in computed and sort in routing_sorts:
            if is_nonempty_ragged_dot(equation):
                return "its group sizes are not a bincount or a one-hot sum of the sorted keys"
            return f"{_describe(equation)} combines sorted rows with an array that is not sorted"
    return ""


def _describe(equation: JaxprEqn) -> str:
    return f"the {get_primitive_name(equation)} at {describe_location(equation)}"


def _count_moved_bytes(equations: Sequence[JaxprEqn], matmul: JaxprEqn) -> int:
    """Adds up the sorts, gathers and scatters that move as many rows as a ragged matmul has."""
    num_rows, num_groups = get_shape(matmul.invars[0])[0], get_size(matmul.invars[2])

    def has_all_rows(vector: Atom) -> bool:
        # The rows of the matmul may be padded. Indices have a last dim of size 1.
        shape = get_shape(vector)
        return shape[1:] in ((), (1,)) and num_rows / 2 <= get_size(vector) <= num_rows

    total = 0
    for equation in equations:
        kind, operands = get_op_kind(equation), equation.invars
        if has_custom_rules(equation):
            total += _count_moved_bytes(get_bodies(equation)[0].jaxpr.eqns, matmul)
        elif get_primitive_name(equation) == "sort" and has_all_rows(operands[0]):
            total += sum(map(num_bytes, equation.outvars))
        elif kind in (OpKind.GATHER, OpKind.SCATTER) and has_all_rows(operands[1]):
            rows = equation.outvars[0] if kind is OpKind.GATHER else operands[2]
            is_per_expert = (
                get_shape(operands[0])[0] == num_groups
            )  # Every device has such a table.
            total += 0 if is_per_expert else num_bytes(rows)
    return total
