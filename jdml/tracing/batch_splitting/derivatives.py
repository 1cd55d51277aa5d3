"""Keeps custom derivatives in a program whose parts are differentiated later.

A custom derivative is a Python function, which may mix rows although its forward pass does not. So
both of its passes are traced on whole arrays and proved, and a part gets a ``custom_vjp`` of them.
"""

from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._internals.equations import with_results
from jdml.tracing.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.tracing.batch_splitting.bodies import BodySlots, analyze_body, solve_slot_forms
from jdml.tracing.batch_splitting.control_flow import split_control_flow
from jdml.tracing.batch_splitting.deferred_rules import (
    DeferredRule,
    find_deferrable_gradients,
    make_deferred_rule,
)
from jdml.tracing.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    ChunkForms,
    EquationSplit,
    PartialReduction,
    SplitDim,
)
from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, name_of
from jdml.tracing.walk import Atom, is_float, open_jaxpr


def split_with_derivatives(
    outer: SplitAnalysis, equation: JaxprEqn, hints: ChunkForms, may_defer: bool = False
) -> EquationSplit:
    """The ``enter`` of ``Labels`` for a program that is differentiated once, in reverse mode.

    With ``defers``, a part may give a weight a rule of its own (see ``deferred``). The caller must
    then take that rule out of the parts.
    """
    if name_of(equation) == "custom_linear_solve":
        raise CannotSplitError
    if name_of(equation) not in CUSTOM_DERIVATIVES:
        return split_control_flow(outer, equation, hints)
    # Nothing differentiates the bodies, in which a derivative may call its own function again.
    outer = SplitAnalysis((), {}, outer.num_chunks, outer.index_evaluator, split_control_flow)
    plain = split_control_flow(outer, equation, hints)
    moving = [
        i for i in _find_float_positions(equation.invars) if i >= equation.params["num_consts"]
    ]
    moved = _find_float_positions(equation.outvars)
    if (passes := trace_custom_derivative(equation)) is None:
        raise CannotSplitError

    forms: list[ChunkForm] = []

    def slots(new: Sequence[ChunkForm]) -> list[int]:
        forms.extend(new)
        return list(range(len(forms) - len(new), len(forms)))

    operands, results = slots(plain.operands), slots(plain.results)
    cotangents = slots([_get_cotangent_form(plain.results[i]) for i in moved])
    gradients = slots([_get_cotangent_form(plain.operands[i]) for i in moving])
    fixed = range(len(forms))
    residuals = slots([None] * passes.num_residuals)
    wired = [
        BodySlots(passes.forward, operands, results + residuals),
        BodySlots(passes.backward, residuals + cotangents, gradients),
    ]
    passed = dict(enumerate(equation.invars))
    deferred: dict[int, DeferredRule] = {}
    try:
        forward, backward = solve_slot_forms(outer, wired, forms, passed, fixed)
    except CannotSplitError:
        returned = list(open_jaxpr(passes.backward).outvars)
        late = (
            find_deferrable_gradients(analyze_body(outer, wired[1], forms, passed), returned)
            if may_defer
            else {}
        )
        for i, total in late.items():
            # The gradient of an operand with rows is no sum, so the next attempt fails for it.
            deferred[moving[i]] = make_deferred_rule(passes, plain.operands, returned[i], total)
            returned[i] = total
        if not deferred:
            raise
        shorter = with_results(open_jaxpr(passes.backward), returned)
        wired[1] = wired[1]._replace(jaxpr=ClosedJaxpr(shorter, passes.backward.consts))
        forward, backward = solve_slot_forms(outer, wired, forms, passed, fixed)

    @jax.custom_vjp
    def call(number: Any, *xs: Any) -> list[Any]:
        return list(plain.run(BatchChunk(number, outer.num_chunks), list(xs)))

    def with_residuals(number: Any, *xs: Any) -> tuple[list[Any], Any]:
        ys = forward(BatchChunk(number, outer.num_chunks), *xs)
        return ys[: len(results)], (number, ys[len(results) :])

    def pulled(kept: Any, ys: list[Any]) -> tuple[Any, ...]:
        xs = backward(BatchChunk(kept[0], outer.num_chunks), *kept[1], *(ys[i] for i in moved))
        return None, *map(dict(zip(moving, xs, strict=True)).get, operands)

    def run(part: BatchChunk, xs: list[Any]) -> list[Any]:
        own = (deferred[i](x, xs) if i in deferred else x for i, x in enumerate(xs))
        return call(part.number, *own)

    call.defvjp(with_residuals, pulled)
    return plain._replace(run=run)


def _find_float_positions(atoms: Sequence[Atom]) -> list[int]:
    return [i for i, x in enumerate(atoms) if is_float(x.aval)]


def _get_cotangent_form(form: ChunkForm) -> ChunkForm:
    """All parts add to the gradient of a whole array, and each term gets that of the sum."""
    if form in (PartialReduction.MAX, PartialReduction.MIN):
        raise CannotSplitError
    return form if isinstance(form, SplitDim) else None if form else PartialReduction.SUM
