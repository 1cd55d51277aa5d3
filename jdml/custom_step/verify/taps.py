"""Reads and replaces marked arrays, the taps, while a jaxpr is evaluated.

``step.verify`` uses them to compare the losses and gradients inside a step, which the step does not
return.

A tap in a scan has a leading dim for the iterations. One in a branch that is not taken is zero.
A ``while_loop`` cannot have taps, because their number would be unknown.
"""

import collections
import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._internals.equations import get_checkpoint_name
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import gradient_p
from jdml.tracing.interpret import evaluate, is_plain_call
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import (
    get_bodies,
    get_scan_counts,
    rewrite_jaxpr,
    walk_equation_paths,
    walk_equations,
)

_PREFIX = "jdml.tap:"

TapKind = Literal["offset", "sent", "gradient", "loss"]
"""An "offset" is a zero that is added to a weight, so that replacing it perturbs the weight. "sent"
holds the data-parallel replicas' gradients before ``codec=`` compresses them."""


class Tap(NamedTuple):
    """An array of a gradient call.

    Attributes:
      kind: The role of the array.
      site: The index of the loss in ``analysis.sites``.
      call: How many calls of the same site precede this one.
      position: The index of the weight among the differentiated ones; 0 for the loss.
    """

    kind: TapKind
    site: int
    call: int
    position: int


Taps = dict[Tap, Any]

Computed = tuple[dict[int, Any], Taps]
"""The results of a step by their index, and its taps."""


def mark(array: Any, kind: TapKind, site: int, position: int = 0) -> jax.Array:
    """Returns the array as a tap. A gradient call must mark its loss last, which ends the call."""
    return checkpoint_name(jnp.asarray(array), f"{_PREFIX}{kind}:{site}:{position}")


def select(taps: Taps, kind: TapKind) -> Taps:
    """Returns the taps of one kind."""
    return {tap: array for tap, array in taps.items() if tap.kind == kind}


def find_untappable_sites(analysis: StepAnalysis) -> set[int]:
    """Returns the indices of the losses that are differentiated where taps cannot be read."""
    paths = walk_equation_paths(analysis.trace.jaxpr)
    calls = [path for path in paths if path[-1].primitive is gradient_p]
    untappable = set()
    for path, site in zip(calls, analysis.calls, strict=True):
        if site is not None and not all(map(_can_enter, path[:-1])):
            untappable.add(analysis.sites.index(site))
    return untappable


def evaluate_with_taps(
    jaxpr: Jaxpr, arguments: Sequence[Any], replacements: Mapping[Tap, Any]
) -> tuple[list[Any], Taps]:
    """Returns the results, and the value that each tap had before it was replaced.

    Prints and other callbacks without results are skipped, because this is not a real step.
    """
    taps = []
    num_calls: collections.Counter[str] = collections.Counter()
    for equation in filter(_is_tap, walk_equations(jaxpr)):
        kind: Any
        _, kind, site, position = get_checkpoint_name(equation).split(":")
        taps.append(Tap(kind, int(site), num_calls[site], int(position)))
        if kind == "loss":
            num_calls[site] += 1
    jaxpr = rewrite_jaxpr(jaxpr, lambda equation: [] if _only_reports(equation) else [equation])
    results, values = _evaluate(jaxpr, arguments, list(map(replacements.get, taps)))
    return results, dict(zip(taps, values, strict=True))


def _only_reports(equation: JaxprEqn) -> bool:
    callbacks = ("debug_callback", "debug_print", "io_callback")
    return get_primitive_name(equation) in callbacks and not equation.outvars


def _is_tap(equation: JaxprEqn) -> bool:
    return get_checkpoint_name(equation).startswith(_PREFIX)


def _can_enter(equation: JaxprEqn) -> bool:
    return get_primitive_name(equation) in ("scan", "cond", "jit") or is_plain_call(equation)


# Below, taps are lists in program order. A replacement of None keeps the tap's value.
_ResultsAndTaps = tuple[list[Any], list[Any]]


def _evaluate(jaxpr: Jaxpr, arguments: Sequence[Any], replacements: list[Any]) -> _ResultsAndTaps:
    remaining = iter(replacements)
    values = []

    def take_replacements(body: Jaxpr) -> list[Any]:
        return list(itertools.islice(remaining, sum(map(_is_tap, walk_equations(body)))))

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if _is_tap(equation):
            values.append(jnp.asarray(operands[0]))
            replacement = next(remaining)
            return operands if replacement is None else [replacement]
        bodies = [body.jaxpr for body in get_bodies(equation)]
        by_body = list(map(take_replacements, bodies))
        if not any(by_body):
            return None
        if get_op_kind(equation) is OpKind.COND:
            results, inner = _evaluate_branches(bodies, operands, by_body)
        elif get_primitive_name(equation) == "scan":
            results, inner = _evaluate_scan(equation, bodies[0], operands, by_body[0])
        else:
            results, inner = _evaluate(bodies[0], operands, by_body[0])
        values.extend(inner)
        return results

    return list(map(jnp.asarray, evaluate(jaxpr, arguments, rule))), values


def _evaluate_scan(
    equation: JaxprEqn, body: Jaxpr, operands: list[Any], replacements: list[Any]
) -> _ResultsAndTaps:
    num_constants, num_carries = get_scan_counts(equation)
    constants = operands[:num_constants]
    carries = operands[num_constants : num_constants + num_carries]
    stacked = operands[num_constants + num_carries :]

    def iterate(carries: list[Any], inputs: Any) -> tuple[list[Any], _ResultsAndTaps]:
        slices, replacements = inputs
        results, values = _evaluate(body, [*constants, *carries, *slices], replacements)
        return results[:num_carries], (results[num_carries:], values)

    options = {name: equation.params[name] for name in ("length", "reverse", "unroll")}
    per_iteration: _ResultsAndTaps
    carries, per_iteration = jax.lax.scan(iterate, carries, (stacked, replacements), **options)
    outputs, values = per_iteration
    return [*carries, *outputs], values


def _evaluate_branches(
    branches: list[Jaxpr], operands: list[Any], replacements: list[list[Any]]
) -> _ResultsAndTaps:
    selector, *arguments = operands

    def run(index: int) -> _ResultsAndTaps:
        return _evaluate(branches[index], arguments, replacements[index])

    indices = range(len(branches))
    types = jax.eval_shape(lambda: [run(index)[1] for index in indices])

    def run_with_all_taps(index: int) -> _ResultsAndTaps:
        by_branch = jax.tree.map(lambda tap: jnp.zeros(tap.shape, tap.dtype), types)
        results, by_branch[index] = run(index)
        return results, jax.tree.leaves(by_branch)

    return jax.lax.switch(selector, [functools.partial(run_with_all_taps, i) for i in indices])
