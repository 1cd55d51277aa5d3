"""Keeps custom derivatives in a program whose parts are differentiated later.

A custom derivative is a Python function, which may mix rows although its forward pass does not. So
both of its passes are traced on whole arrays and proved, and a part gets a ``custom_vjp`` of them.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml.tracing.interpret import with_pullback
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, name_of
from jdml.tracing.rows.bodies import Wired, settle
from jdml.tracing.rows.control import prove_bodies
from jdml.tracing.rows.forms import PartForm, PartForms, Partial, Proof, RowPart, Rows
from jdml.tracing.rows.labels import Labels, Unproved
from jdml.tracing.walk import Atom, is_float


def prove_with_derivatives(outer: Labels, equation: JaxprEqn, hints: PartForms) -> Proof:
    """The ``enter`` of ``Labels`` for a program that is differentiated once, in reverse mode."""
    if name_of(equation) == "custom_linear_solve":
        raise Unproved
    if name_of(equation) not in CUSTOM_DERIVATIVES:
        return prove_bodies(outer, equation, hints)
    # Nothing differentiates the bodies, in which a derivative may call its own function again.
    outer = Labels((), {}, outer.count, outer.numbers, prove_bodies)
    plain = prove_bodies(outer, equation, hints)
    moving = [i for i in _floats(equation.invars) if i >= equation.params["num_consts"]]
    moved = _floats(equation.outvars)
    traced_forward, traced_backward = _passes(equation)

    forms: list[PartForm] = []

    def slots(new: Sequence[PartForm]) -> list[int]:
        forms.extend(new)
        return list(range(len(forms) - len(new), len(forms)))

    operands, results = slots(plain.operands), slots(plain.results)
    cotangents = slots([_of_cotangent(plain.results[i]) for i in moved])
    gradients = slots([_of_cotangent(plain.operands[i]) for i in moving])
    fixed = range(len(forms))
    residuals = slots([None] * (len(traced_forward.out_avals) - len(results)))
    wired = [
        Wired(traced_forward, operands, results + residuals),
        Wired(traced_backward, residuals + cotangents, gradients),
    ]
    forward, backward = settle(outer, wired, forms, dict(enumerate(equation.invars)), fixed)

    @jax.custom_vjp
    def call(number: Any, *xs: Any) -> list[Any]:
        return list(plain.run(RowPart(number, outer.count), list(xs)))

    def with_residuals(number: Any, *xs: Any) -> tuple[list[Any], Any]:
        ys = forward(RowPart(number, outer.count), *xs)
        return ys[: len(results)], (number, ys[len(results) :])

    def pulled(kept: Any, ys: list[Any]) -> tuple[Any, ...]:
        xs = backward(RowPart(kept[0], outer.count), *kept[1], *(ys[i] for i in moved))
        return None, *map(dict(zip(moving, xs, strict=True)).get, operands)

    call.defvjp(with_residuals, pulled)
    return plain._replace(run=lambda part, xs: call(part.number, *xs))


def _floats(atoms: Sequence[Atom]) -> list[int]:
    return [i for i, x in enumerate(atoms) if is_float(x.aval)]


def _of_cotangent(form: PartForm) -> PartForm:
    """All parts add to the gradient of a whole array, and each term gets that of the sum."""
    if form in (Partial.MAX, Partial.MIN):
        raise Unproved
    return form if isinstance(form, Rows) else None if form else Partial.SUM


def _passes(equation: JaxprEqn) -> tuple[ClosedJaxpr, ClosedJaxpr]:
    """The jaxprs from operands to results and residuals, and from these and cotangents back."""
    try:
        trace = jax.make_jaxpr(functools.partial(with_pullback, equation), return_shape=True)
        first, (results, pull) = trace(*(x.aval for x in equation.invars))
        return first, jax.make_jaxpr(lambda f, ys: f(ys))(pull, list(filter(is_float, results)))
    except Exception as error:  # a derivative that the loss never asks for may fail in any way
        raise Unproved from error
