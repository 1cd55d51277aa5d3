"""Keeps custom derivatives in a program whose parts are differentiated later.

A custom derivative is a Python function, which may mix rows although its forward pass does not. So
both of its passes are traced on whole arrays and proved, and a part gets a ``custom_vjp`` of them.
"""

from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._internals.equations import with_results
from jdml.tracing.custom_rules import passes_of
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, name_of
from jdml.tracing.rows.bodies import Wired, labels_of, settle
from jdml.tracing.rows.control import prove_bodies
from jdml.tracing.rows.deferred import Deferred, deferred_rule, late_gradients
from jdml.tracing.rows.forms import PartForm, PartForms, Partial, Proof, RowPart, Rows
from jdml.tracing.rows.labels import Labels, Unproved
from jdml.tracing.walk import Atom, is_float, open_jaxpr


def prove_with_derivatives(
    outer: Labels, equation: JaxprEqn, hints: PartForms, defers: bool = False
) -> Proof:
    """The ``enter`` of ``Labels`` for a program that is differentiated once, in reverse mode.

    With ``defers``, a part may give a weight a rule of its own (see ``deferred``). The caller must
    then take that rule out of the parts.
    """
    if name_of(equation) == "custom_linear_solve":
        raise Unproved
    if name_of(equation) not in CUSTOM_DERIVATIVES:
        return prove_bodies(outer, equation, hints)
    # Nothing differentiates the bodies, in which a derivative may call its own function again.
    outer = Labels((), {}, outer.count, outer.numbers, prove_bodies)
    plain = prove_bodies(outer, equation, hints)
    moving = [i for i in _floats(equation.invars) if i >= equation.params["num_consts"]]
    moved = _floats(equation.outvars)
    if (passes := passes_of(equation)) is None:
        raise Unproved

    forms: list[PartForm] = []

    def slots(new: Sequence[PartForm]) -> list[int]:
        forms.extend(new)
        return list(range(len(forms) - len(new), len(forms)))

    operands, results = slots(plain.operands), slots(plain.results)
    cotangents = slots([_of_cotangent(plain.results[i]) for i in moved])
    gradients = slots([_of_cotangent(plain.operands[i]) for i in moving])
    fixed = range(len(forms))
    residuals = slots([None] * passes.num_residuals)
    wired = [
        Wired(passes.forward, operands, results + residuals),
        Wired(passes.backward, residuals + cotangents, gradients),
    ]
    passed = dict(enumerate(equation.invars))
    deferred: dict[int, Deferred] = {}
    try:
        forward, backward = settle(outer, wired, forms, passed, fixed)
    except Unproved:
        returned = list(open_jaxpr(passes.backward).outvars)
        late = late_gradients(labels_of(outer, wired[1], forms, passed), returned) if defers else {}
        for i, total in late.items():
            # The gradient of an operand with rows is no sum, so the next attempt fails for it.
            deferred[moving[i]] = deferred_rule(passes, plain.operands, returned[i], total)
            returned[i] = total
        if not deferred:
            raise
        shorter = with_results(open_jaxpr(passes.backward), returned)
        wired[1] = wired[1]._replace(jaxpr=ClosedJaxpr(shorter, passes.backward.consts))
        forward, backward = settle(outer, wired, forms, passed, fixed)

    @jax.custom_vjp
    def call(number: Any, *xs: Any) -> list[Any]:
        return list(plain.run(RowPart(number, outer.count), list(xs)))

    def with_residuals(number: Any, *xs: Any) -> tuple[list[Any], Any]:
        ys = forward(RowPart(number, outer.count), *xs)
        return ys[: len(results)], (number, ys[len(results) :])

    def pulled(kept: Any, ys: list[Any]) -> tuple[Any, ...]:
        xs = backward(RowPart(kept[0], outer.count), *kept[1], *(ys[i] for i in moved))
        return None, *map(dict(zip(moving, xs, strict=True)).get, operands)

    def run(part: RowPart, xs: list[Any]) -> list[Any]:
        own = (deferred[i](x, xs) if i in deferred else x for i, x in enumerate(xs))
        return call(part.number, *own)

    call.defvjp(with_residuals, pulled)
    return plain._replace(run=run)


def _floats(atoms: Sequence[Atom]) -> list[int]:
    return [i for i, x in enumerate(atoms) if is_float(x.aval)]


def _of_cotangent(form: PartForm) -> PartForm:
    """All parts add to the gradient of a whole array, and each term gets that of the sum."""
    if form in (Partial.MAX, Partial.MIN):
        raise Unproved
    return form if isinstance(form, Rows) else None if form else Partial.SUM
