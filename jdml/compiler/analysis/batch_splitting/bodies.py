"""Splits the nested jaxprs (bodies) of a call, loop or branch into chunks of the batch.

Callers give the same slot to the arrays that must have the same form::

    # A loop body (w, carry) -> carry
    BodySlots(jaxpr, arguments=[0, 1], results=[1])

:func:`solve_slot_forms` then reanalyzes the bodies until the forms stop changing.
"""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.compiler.analysis.batch_splitting.forms import BatchChunk, ChunkForm, SplitDim
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.program import ChunkProgram, get_operand_forms
from jdml.tracing.dataflow import filter_variables, find_dependents
from jdml.tracing.interpret import get_constants
from jdml.tracing.walk import Atom

BodyFn = Callable[..., list[Any]]
"""A function ``(chunk, *arguments) -> results`` that runs a body for one chunk."""


class BodySlots(NamedTuple):
    """A body, with the slot of each of its arguments and results."""

    jaxpr: Jaxpr
    arguments: Sequence[int]
    results: Sequence[int]


def solve_slot_forms(
    outer: SplitAnalysis,
    bodies: Sequence[BodySlots],
    forms: list[ChunkForm],
    slot_operands: Mapping[int, Atom],
    fixed: Collection[int] = (),
) -> list[BodyFn]:
    """Infers the form of each slot, and returns a per-chunk function for each body.

    The arguments are those of :func:`infer_slot_forms`.

    Raises:
      CannotSplitError: A body needs a full array of which it only has a chunk.
    """
    analyses = infer_slot_forms(outer, bodies, forms, slot_operands, fixed)
    return [_make_body_fn(*pair, forms) for pair in zip(bodies, analyses, strict=True)]


def infer_slot_forms(
    outer: SplitAnalysis,
    bodies: Sequence[BodySlots],
    forms: list[ChunkForm],
    slot_operands: Mapping[int, Atom],
    fixed: Collection[int] = (),
) -> list[SplitAnalysis]:
    """Infers the form of each slot, and returns the analysis of each body.

    Args:
      outer: The analysis of the enclosing jaxpr.
      bodies: The bodies of one equation.
      forms: The known form of each slot, or None. It is updated in place.
      slot_operands: For each slot that always holds an operand of the equation, that operand. This
        makes constant indices visible inside the bodies.
      fixed: The slots whose form must not change, even if it is None.
    """
    while True:  # Each slot is assigned a form at most once, so this terminates.
        before, analyses = list(forms), []
        for body in bodies:
            analyses.append(analysis := analyze_body(outer, body, forms, slot_operands))
            inner = body.jaxpr
            inferred = [
                *map(analysis.split_dims.get, inner.invars),
                *map(analysis.get_form, inner.outvars),
            ]
            for slot, form in zip((*body.arguments, *body.results), inferred, strict=True):
                if slot not in fixed:
                    forms[slot] = forms[slot] or form
        argument_slots = [slot for body in bodies for slot in body.arguments]
        # Stop at a fixed point. A single body needs no new analysis if only the forms of its
        # results have changed.
        if forms == before or (
            len(bodies) == 1 and all(forms[i] == before[i] for i in argument_slots)
        ):
            return analyses


def analyze_body(
    outer: SplitAnalysis, body: BodySlots, forms: list[ChunkForm], slot_operands: Mapping[int, Atom]
) -> SplitAnalysis:
    """Chooses how to split each equation of a body, given the current forms of its slots."""
    inner = body.jaxpr
    slots = dict(zip(inner.invars, body.arguments, strict=True))
    known_indices = {
        x: functools.partial(outer.index_evaluator.evaluate, slot_operands[i])
        for x, i in slots.items()
        if i in slot_operands
    }
    evaluator = IndexEvaluator(inner.eqns, get_constants(body.jaxpr), known_indices)
    input_forms = {x: forms[slot] for x, slot in slots.items()}
    analysis = SplitAnalysis(
        inner.eqns, input_forms, outer.num_chunks, evaluator, outer.split_bodies
    )
    results = zip(inner.outvars, (forms[slot] for slot in body.results), strict=True)
    analysis.propagate(
        {x: f for x, f in results if isinstance(f, SplitDim) and not isinstance(x, Literal)}
    )
    analysis.propagate_partial_sums()
    return analysis


def _make_body_fn(body: BodySlots, analysis: SplitAnalysis, forms: list[ChunkForm]) -> BodyFn:
    """Returns the per-chunk function of a body, or raises ``CannotSplitError``."""
    inner = body.jaxpr
    # Values are keyed by (variable, form), because a variable may be needed in several forms.
    arguments = [(x, forms[i]) for x, i in zip(inner.invars, body.arguments, strict=True)]
    results = [(x, forms[i]) for x, i in zip(inner.outvars, body.results, strict=True)]
    constants: dict[Any, Any] = {(x, None): c for x, c in get_constants(body.jaxpr).items()}
    available = {*arguments, *constants}
    program = ChunkProgram(inner.eqns, analysis.splits, results, available.__contains__)
    if missing := [x for x, form in program.inputs if (x, form) not in available]:
        affected = find_dependents(inner.eqns, missing)
        raise CannotSplitError(*find_first_mixing(analysis, inner.eqns, affected))

    def function(chunk: BatchChunk, *values: Any) -> list[Any]:
        return program.run(chunk, constants | dict(zip(arguments, values, strict=True)))

    return function


def find_first_mixing(
    analysis: SplitAnalysis, equations: Sequence[JaxprEqn], variables: Collection[Var]
) -> tuple[JaxprEqn, ...]:
    """Finds the first equation that needs one of ``variables`` assembled from all chunks.

    Returns:
      That equation, followed by the nested equations that lead to the cause; or ``()``.
    """
    for equation in equations:
        for x, form in get_operand_forms(equation, analysis.splits.get(equation)):
            if analysis.get_form(x) not in (None, form) and x in variables:
                return equation, *_find_failure_path(analysis, equation)
    return ()


def _find_failure_path(analysis: SplitAnalysis, equation: JaxprEqn) -> tuple[JaxprEqn, ...]:
    """Returns the nested equations that keep an equation from taking its operands in chunks."""
    if equation not in analysis.failure_paths and equation not in analysis.splits:
        # No split was tried if the operands are partial sums that no gradient depends on.
        forms = {x: analysis.get_form(x) for x in filter_variables(equation.invars)}
        analysis = SplitAnalysis(
            [equation], forms, analysis.num_chunks, analysis.index_evaluator, analysis.split_bodies
        )
        analysis.propagate_partial_sums()
    return analysis.failure_paths.get(equation, ())
