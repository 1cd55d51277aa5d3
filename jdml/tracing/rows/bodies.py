"""Finds forms on which the bodies of one equation agree, such as those of a loop's carries."""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.flow import reached_from
from jdml.tracing.interpret import constants_of
from jdml.tracing.rows.forms import PartForm, RowPart, Rows
from jdml.tracing.rows.labels import Labels, Unproved
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.rows.program import PartProgram, operands_of
from jdml.tracing.walk import AnyJaxpr, Atom, open_jaxpr

Function = Callable[..., list[Any]]
"""``function(part, *arguments)`` runs a body for one part."""


class Wired(NamedTuple):
    """A body whose arguments and results have numbered slots; those of one slot have one form."""

    jaxpr: AnyJaxpr
    arguments: Sequence[int]
    results: Sequence[int]


def settle(
    outer: Labels,
    bodies: Sequence[Wired],
    forms: list[PartForm],
    passed: Mapping[int, Atom],
    fixed: Collection[int] = (),
) -> list[Function]:
    """Fills in the forms of the slots, and returns a function for each body.

    Args:
      outer: The labels of the jaxpr around the bodies.
      bodies: The bodies.
      forms: The form of each slot as far as it is known; changed in place.
      passed: For the slots that always hold an operand of the equation, that operand.
      fixed: Slots that keep their form, also if it is None.

    Raises:
      Unproved: a body needs the whole of an array of which it has a part.
    """
    while True:  # a slot gets a form only once, so this ends
        before, labeled = list(forms), []
        for body in bodies:
            labeled.append(labels := labels_of(outer, body, forms, passed))
            inner = open_jaxpr(body.jaxpr)
            found = [*map(labels.rows.get, inner.invars), *map(labels.form_of, inner.outvars)]
            for slot, form in zip((*body.arguments, *body.results), found, strict=True):
                if slot not in fixed:
                    forms[slot] = forms[slot] or form
        read = [slot for body in bodies for slot in body.arguments]
        if forms == before or (len(bodies) == 1 and all(forms[i] == before[i] for i in read)):
            return [_function(*pair, forms) for pair in zip(bodies, labeled, strict=True)]


def labels_of(
    outer: Labels, body: Wired, forms: list[PartForm], passed: Mapping[int, Atom]
) -> Labels:
    """The proofs within a body, for slots with these forms."""
    inner = open_jaxpr(body.jaxpr)
    slots = dict(zip(inner.invars, body.arguments, strict=True))
    known = {
        x: functools.partial(outer.numbers.of, passed[i]) for x, i in slots.items() if i in passed
    }
    numbers = Numbers(inner.eqns, constants_of(body.jaxpr), known)
    given = {x: forms[slot] for x, slot in slots.items()}
    labels = Labels(inner.eqns, given, outer.count, numbers, outer.enter)
    results = zip(inner.outvars, (forms[slot] for slot in body.results), strict=True)
    labels.spread({x: f for x, f in results if isinstance(f, Rows) and not isinstance(x, Literal)})
    labels.carry_sums()
    return labels


def _function(body: Wired, labels: Labels, forms: list[PartForm]) -> Function:
    inner = open_jaxpr(body.jaxpr)
    arguments = [(x, forms[i]) for x, i in zip(inner.invars, body.arguments, strict=True)]
    results = [(x, forms[i]) for x, i in zip(inner.outvars, body.results, strict=True)]
    constants: dict[Any, Any] = {(x, None): c for x, c in constants_of(body.jaxpr).items()}
    available = {*arguments, *constants}
    program = PartProgram(inner.eqns, labels.proofs, results, available.__contains__)
    if missing := [x for x, form in program.inputs if (x, form) not in available]:
        raise Unproved(*first_mixing(labels, inner.eqns, reached_from(inner.eqns, missing)))

    def function(part: RowPart, *values: Any) -> list[Any]:
        return program.run(part, constants | dict(zip(arguments, values, strict=True)))

    return function


def first_mixing(
    labels: Labels, equations: Sequence[JaxprEqn], among: Collection[Var]
) -> tuple[JaxprEqn, ...]:
    """The first equation that needs one of these arrays whole, and those within that are why."""
    for equation in equations:
        for x, form in operands_of(equation, labels.proofs.get(equation)):
            if labels.form_of(x) not in (None, form) and x in among:
                return equation, *labels.causes.get(equation, ())
    return ()
