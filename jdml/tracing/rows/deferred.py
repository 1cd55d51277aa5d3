"""Moves the end of a backward rule, which needs a weight's whole gradient, to a rule of its own.

The rule of ``f(x, w)`` may return ``clip(xᵀ g)`` for ``w``. That equals ``h(x, clipped(w))``, if
the rule of ``h`` returns the sum ``xᵀ g``. Parts can compute it; ``clipped`` takes no samples.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Var

from jdml.tracing.custom_rules import Passes
from jdml.tracing.flow import inputs_of, needed_for, variables
from jdml.tracing.interpret import constants_of, read, run
from jdml.tracing.rows.forms import PartForms, Partial
from jdml.tracing.rows.labels import Labels, Unproved
from jdml.tracing.rows.program import operands_of
from jdml.tracing.signature import type_of
from jdml.tracing.walk import Atom, open_jaxpr

Deferred = Callable[[Any, Sequence[Any]], Any]
"""``deferred(weight, all operands of the call)`` is the weight, with the end of the rule."""


def late_gradients(labels: Labels, gradients: Sequence[Atom]) -> dict[int, Var]:
    """The gradients that need a finished sum of their own type, by position, each with that sum."""
    late: set[Var] = set()
    for equation in labels.equations:
        operands = operands_of(equation, labels.proofs.get(equation))
        joins = any(labels.form_of(x) not in (None, form) for x, form in operands)
        if joins or not late.isdisjoint(variables(equation.invars)):
            late.update(equation.outvars)
    steps = [x for x in labels.equations if not late.isdisjoint(x.outvars)]
    found = {}
    for position, gradient in enumerate(gradients):
        in_parts = list(filter(labels.form_of, inputs_of(needed_for(steps, [gradient]))))
        if [(labels.form_of(x), type_of(x)) for x in in_parts] == [
            (Partial.SUM, type_of(gradient))
        ]:
            found[position] = in_parts[0]
    return found


def deferred_rule(passes: Passes, forms: PartForms, gradient: Atom, total: Var) -> Deferred:
    """The rule that computes a gradient from its sum, for a call whose operands have these forms.

    Raises:
      Unproved: it would also need samples or cotangents.
    """
    forward, backward = map(open_jaxpr, (passes.forward, passes.backward))
    steps = needed_for(backward.eqns, [gradient], [total])
    kept = [x for x in inputs_of(steps) if x in backward.invars and x is not total]
    if not set(kept) <= set(backward.invars[: passes.num_residuals]):
        raise Unproved
    residuals = [forward.outvars[backward.invars.index(x) - passes.num_residuals] for x in kept]
    first_steps = needed_for(forward.eqns, residuals)
    taken = [i for i, x in enumerate(forward.invars) if x in inputs_of(first_steps, residuals)]
    if any(forms[i] for i in taken):
        raise Unproved

    def with_residuals(weight: Any, operands: list[Any]) -> tuple[Any, list[Any]]:
        given = {forward.invars[i]: x for i, x in zip(taken, operands, strict=True)}
        return weight, read(run(first_steps, constants_of(passes.forward) | given), residuals)

    def pulled(arrays: list[Any], whole: Any) -> tuple[Any, None]:
        given = dict(zip((*kept, total), (*arrays, whole), strict=True))
        return run(steps, constants_of(passes.backward) | given)[gradient], None

    rule = jax.custom_vjp(lambda weight, _: weight)
    rule.defvjp(with_residuals, pulled)
    return lambda weight, operands: rule(weight, [operands[i] for i in taken])
