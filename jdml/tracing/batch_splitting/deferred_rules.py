"""Moves the end of a backward rule, which needs a weight's whole gradient, to a rule of its own.

The rule of ``f(x, w)`` may return ``clip(xᵀ g)`` for ``w``. That equals ``h(x, clipped(w))``, if
the rule of ``h`` returns the sum ``xᵀ g``. Parts can compute it; ``clipped`` takes no samples.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Var

from jdml.tracing.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.tracing.batch_splitting.forms import ChunkForms, PartialReduction
from jdml.tracing.batch_splitting.program import get_operand_forms
from jdml.tracing.custom_derivatives import TracedDerivative
from jdml.tracing.dataflow import collect_inputs, filter_variables, find_needed_equations
from jdml.tracing.interpret import get_constants, read_values, run_equations
from jdml.tracing.signature import get_shape_and_dtype
from jdml.tracing.walk import Atom, open_jaxpr

DeferredRule = Callable[[Any, Sequence[Any]], Any]
"""``deferred(weight, all operands of the call)`` is the weight, with the end of the rule."""


def find_deferrable_gradients(analysis: SplitAnalysis, gradients: Sequence[Atom]) -> dict[int, Var]:
    """The gradients that need a finished sum of their own type, by position, each with that sum."""
    late: set[Var] = set()
    for equation in analysis.equations:
        operands = get_operand_forms(equation, analysis.splits.get(equation))
        joins = any(analysis.get_form(x) not in (None, form) for x, form in operands)
        if joins or not late.isdisjoint(filter_variables(equation.invars)):
            late.update(equation.outvars)
    steps = [x for x in analysis.equations if not late.isdisjoint(x.outvars)]
    found = {}
    for position, gradient in enumerate(gradients):
        in_parts = list(
            filter(analysis.get_form, collect_inputs(find_needed_equations(steps, [gradient])))
        )
        if [(analysis.get_form(x), get_shape_and_dtype(x)) for x in in_parts] == [
            (PartialReduction.SUM, get_shape_and_dtype(gradient))
        ]:
            found[position] = in_parts[0]
    return found


def make_deferred_rule(
    derivative: TracedDerivative, forms: ChunkForms, gradient: Atom, total: Var
) -> DeferredRule:
    """The rule that computes a gradient from its sum, for a call whose operands have these forms.

    Raises:
      Unproved: it would also need samples or cotangents.
    """
    forward, backward = map(open_jaxpr, (derivative.forward, derivative.backward))
    steps = find_needed_equations(backward.eqns, [gradient], [total])
    kept = [x for x in collect_inputs(steps) if x in backward.invars and x is not total]
    if not set(kept) <= set(backward.invars[: derivative.num_residuals]):
        raise CannotSplitError
    residuals = [forward.outvars[backward.invars.index(x) - derivative.num_residuals] for x in kept]
    first_steps = find_needed_equations(forward.eqns, residuals)
    taken = [i for i, x in enumerate(forward.invars) if x in collect_inputs(first_steps, residuals)]
    if any(forms[i] for i in taken):
        raise CannotSplitError

    def with_residuals(weight: Any, operands: list[Any]) -> tuple[Any, list[Any]]:
        given = {forward.invars[i]: x for i, x in zip(taken, operands, strict=True)}
        return weight, read_values(
            run_equations(first_steps, get_constants(derivative.forward) | given), residuals
        )

    def pulled(arrays: list[Any], whole: Any) -> tuple[Any, None]:
        given = dict(zip((*kept, total), (*arrays, whole), strict=True))
        return run_equations(steps, get_constants(derivative.backward) | given)[gradient], None

    rule = jax.custom_vjp(lambda weight, _: weight)
    rule.defvjp(with_residuals, pulled)
    return lambda weight, operands: rule(weight, [operands[i] for i in taken])
