"""Finds forms on which the bodies of one equation agree, such as those of a loop's carries."""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.tracing.batch_splitting.forms import BatchChunk, ChunkForm, SplitDim
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.batch_splitting.program import ChunkProgram, get_operand_forms
from jdml.tracing.dataflow import find_dependents
from jdml.tracing.interpret import get_constants
from jdml.tracing.walk import AnyJaxpr, Atom, open_jaxpr

BodyFn = Callable[..., list[Any]]
"""``function(part, *arguments)`` runs a body for one part."""


class BodySlots(NamedTuple):
    """A body whose arguments and results have numbered slots; those of one slot have one form."""

    jaxpr: AnyJaxpr
    arguments: Sequence[int]
    results: Sequence[int]


def solve_slot_forms(
    outer: SplitAnalysis,
    bodies: Sequence[BodySlots],
    forms: list[ChunkForm],
    slot_operands: Mapping[int, Atom],
    fixed: Collection[int] = (),
) -> list[BodyFn]:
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
            labeled.append(labels := analyze_body(outer, body, forms, slot_operands))
            inner = open_jaxpr(body.jaxpr)
            found = [
                *map(labels.split_dims.get, inner.invars),
                *map(labels.get_form, inner.outvars),
            ]
            for slot, form in zip((*body.arguments, *body.results), found, strict=True):
                if slot not in fixed:
                    forms[slot] = forms[slot] or form
        read = [slot for body in bodies for slot in body.arguments]
        if forms == before or (len(bodies) == 1 and all(forms[i] == before[i] for i in read)):
            return [_make_body_fn(*pair, forms) for pair in zip(bodies, labeled, strict=True)]


def analyze_body(
    outer: SplitAnalysis, body: BodySlots, forms: list[ChunkForm], slot_operands: Mapping[int, Atom]
) -> SplitAnalysis:
    """The proofs within a body, for slots with these forms."""
    inner = open_jaxpr(body.jaxpr)
    slots = dict(zip(inner.invars, body.arguments, strict=True))
    known = {
        x: functools.partial(outer.index_evaluator.evaluate, slot_operands[i])
        for x, i in slots.items()
        if i in slot_operands
    }
    numbers = IndexEvaluator(inner.eqns, get_constants(body.jaxpr), known)
    given = {x: forms[slot] for x, slot in slots.items()}
    labels = SplitAnalysis(inner.eqns, given, outer.num_chunks, numbers, outer.split_bodies)
    results = zip(inner.outvars, (forms[slot] for slot in body.results), strict=True)
    labels.propagate(
        {x: f for x, f in results if isinstance(f, SplitDim) and not isinstance(x, Literal)}
    )
    labels.propagate_partial_sums()
    return labels


def _make_body_fn(body: BodySlots, analysis: SplitAnalysis, forms: list[ChunkForm]) -> BodyFn:
    inner = open_jaxpr(body.jaxpr)
    arguments = [(x, forms[i]) for x, i in zip(inner.invars, body.arguments, strict=True)]
    results = [(x, forms[i]) for x, i in zip(inner.outvars, body.results, strict=True)]
    constants: dict[Any, Any] = {(x, None): c for x, c in get_constants(body.jaxpr).items()}
    available = {*arguments, *constants}
    program = ChunkProgram(inner.eqns, analysis.splits, results, available.__contains__)
    if missing := [x for x, form in program.inputs if (x, form) not in available]:
        raise CannotSplitError(
            *find_first_mixing(analysis, inner.eqns, find_dependents(inner.eqns, missing))
        )

    def function(part: BatchChunk, *values: Any) -> list[Any]:
        return program.run(part, constants | dict(zip(arguments, values, strict=True)))

    return function


def find_first_mixing(
    analysis: SplitAnalysis, equations: Sequence[JaxprEqn], variables: Collection[Var]
) -> tuple[JaxprEqn, ...]:
    """The first equation that needs one of these arrays whole, and those within that are why."""
    for equation in equations:
        for x, form in get_operand_forms(equation, analysis.splits.get(equation)):
            if analysis.get_form(x) not in (None, form) and x in variables:
                return equation, *analysis.failure_paths.get(equation, ())
    return ()
