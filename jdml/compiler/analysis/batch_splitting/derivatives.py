"""Splits custom derivatives into chunks of the batch, for programs that are differentiated later.

A custom backward rule can mix examples or use the batch size even if its forward pass does not.
Both passes are therefore traced on full arrays, split, and combined into a new ``custom_vjp``::

    y = f(x, w)                    # Before: f has a custom_jvp or custom_vjp rule.
    y_k = f_chunk(k, x[k::n], w)   # After: the rule returns dx[k::n] and a partial sum of dw.

Values and reverse-mode gradients are preserved. If either pass cannot be traced or split,
``CannotSplitError`` is raised, and the call runs on full arrays.

Arrays that the two passes share have one slot in a common list of forms.
"""

from collections.abc import Callable, Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from jdml._internals.equations import with_results
from jdml.compiler.analysis.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.compiler.analysis.batch_splitting.bodies import BodySlots, analyze_body, solve_slot_forms
from jdml.compiler.analysis.batch_splitting.control_flow import split_control_flow
from jdml.compiler.analysis.batch_splitting.deferred_rules import (
    DeferredRule,
    find_deferrable_gradients,
    make_deferred_rule,
)
from jdml.compiler.analysis.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    ChunkForms,
    EquationSplit,
    PartialReduction,
    SplitDim,
)
from jdml.tracing.custom_derivatives import (
    find_float_operands,
    make_custom_vjp,
    trace_custom_derivative,
)
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, get_primitive_name
from jdml.tracing.walk import is_float


def split_with_derivatives(
    outer: SplitAnalysis, equation: JaxprEqn, hints: ChunkForms, may_defer: bool = False
) -> EquationSplit:
    """Splits an equation with nested jaxprs, preserving first-order reverse-mode derivatives.

    Pass this as ``split_bodies`` to ``SplitAnalysis``.

    Args:
      outer: The analysis of the jaxpr that contains the equation.
      equation: A call, loop, branch or ``shard_map``.
      hints: The forms known so far for its operands and results.
      may_defer: Whether the nonlinear end of a backward rule, such as clipping, may become a
        separate rule on the weight (see ``deferred_rules``). The caller must then move that rule
        out of the loop over the chunks.
    """
    if get_primitive_name(equation) == "custom_linear_solve":
        raise CannotSplitError
    if get_primitive_name(equation) not in CUSTOM_DERIVATIVES:
        return split_control_flow(outer, equation, hints)
    # The bodies are not differentiated again, so nested custom rules are dropped. This also avoids
    # endless recursion when a rule calls its own function.
    outer = SplitAnalysis((), {}, outer.num_chunks, outer.index_evaluator, split_control_flow)
    primal = split_control_flow(outer, equation, hints)
    float_operands = find_float_operands(equation)
    float_results = [i for i, x in enumerate(equation.outvars) if is_float(x.aval)]
    if (derivative := trace_custom_derivative(equation)) is None:
        raise CannotSplitError

    # Allocate the slots. The primal split fixes all forms except those of the residuals.
    forms: list[ChunkForm] = []

    def add_slots(new: Sequence[ChunkForm]) -> list[int]:
        forms.extend(new)
        return list(range(len(forms) - len(new), len(forms)))

    operand_slots, result_slots = add_slots(primal.operands), add_slots(primal.results)
    cotangent_slots = add_slots([_get_cotangent_form(primal.results[i]) for i in float_results])
    gradient_slots = add_slots([_get_cotangent_form(primal.operands[i]) for i in float_operands])
    fixed_slots = range(len(forms))
    residual_slots = add_slots([None] * derivative.num_residuals)
    bodies = [
        BodySlots(derivative.forward, operand_slots, result_slots + residual_slots),
        BodySlots(derivative.backward, residual_slots + cotangent_slots, gradient_slots),
    ]
    slot_operands = dict(enumerate(equation.invars))
    deferred: dict[int, DeferredRule] = {}
    try:
        forward, backward = solve_slot_forms(outer, bodies, forms, slot_operands, fixed_slots)
    except CannotSplitError:
        # Retry with a backward pass that returns plain sums, and defer what follows them.
        returned = list(derivative.backward.outvars)
        deferrable = (
            find_deferrable_gradients(
                analyze_body(outer, bodies[1], forms, slot_operands), returned
            )
            if may_defer
            else {}
        )
        for i, total in deferrable.items():
            # If the operand is sliced, this sum conflicts with its gradient's fixed slot, and
            # solve_slot_forms raises again.
            deferred[float_operands[i]] = make_deferred_rule(
                derivative, primal.operands, returned[i], total
            )
            returned[i] = total
        if not deferred:
            raise
        truncated = with_results(derivative.backward, returned)
        bodies[1] = bodies[1]._replace(jaxpr=truncated.with_consts(derivative.backward.consts))
        forward, backward = solve_slot_forms(outer, bodies, forms, slot_operands, fixed_slots)

    def on_chunk(function: Callable[..., Any]) -> Callable[..., Any]:
        return lambda number, *xs: function(BatchChunk(number, outer.num_chunks), *xs)

    split_primal = on_chunk(lambda chunk, *xs: primal.run(chunk, list(xs)))
    call = make_custom_vjp(equation, split_primal, on_chunk(forward), on_chunk(backward))

    def run(chunk: BatchChunk, xs: list[Any]) -> list[Any]:
        arguments = (deferred[i](x, xs) if i in deferred else x for i, x in enumerate(xs))
        return call(chunk.number, *arguments)

    return primal._replace(run=run)


def _get_cotangent_form(form: ChunkForm) -> ChunkForm:
    """Returns the form of the cotangent of an array that has the given form.

    A slice has a sliced cotangent. A full array gets a partial sum from each chunk. Conversely,
    each partial sum gets the full cotangent of the total.
    """
    if form in (PartialReduction.MAX, PartialReduction.MIN):
        raise CannotSplitError
    return form if isinstance(form, SplitDim) else None if form else PartialReduction.SUM
