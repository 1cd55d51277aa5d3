"""Identifies an equation of a step by the equations that enclose it.

JAX traces a jitted function once for each shape, so all calls of ``jax.random.normal(key, (8,))``
share one inner equation. Only its *path* tells the calls apart. Unlike those of
``jdml.tracing.walk``, these paths also lead into the loss of a gradient call.
"""

import dataclasses
from collections.abc import Callable, Collection, Iterator, Sequence

from jax.extend.core import Jaxpr, JaxprEqn

from jdml.custom_step.gradient_call import gradient_p
from jdml.tracing.dataflow import LabelRule, Labels, propagate_through_equation
from jdml.tracing.primitives import CONTROL_FLOW, get_op_kind
from jdml.tracing.walk import get_bodies, map_bodies, replace_equations

EquationPath = tuple[JaxprEqn, ...]
"""The enclosing calls, loops and branches, outermost first, followed by the equation itself."""

PathRule = Callable[[EquationPath, list[Labels]], Sequence[Labels] | None]
"""Maps an equation's path and its operands' labels to its results' labels, or None for the default.

Labels are the sets that ``propagate_labels`` passes along a jaxpr's dataflow, as in taint tracking.
"""


def walk_paths(jaxpr: Jaxpr, enclosing: EquationPath = ()) -> Iterator[EquationPath]:
    """Yields the path of every equation, in program order."""
    for equation in jaxpr.eqns:
        path = (*enclosing, equation)
        yield path
        yield from walk_paths_inside(path)


def walk_paths_inside(path: EquationPath) -> Iterator[EquationPath]:
    """Yields the paths of the equations that an equation encloses."""
    equation = path[-1]
    if equation.primitive is gradient_p:
        yield from walk_paths(equation.params["loss"].jaxpr, path)
    for body in get_bodies(equation):
        yield from walk_paths(body.jaxpr, path)


def replace_at_paths(
    jaxpr: Jaxpr,
    paths: Collection[EquationPath],
    replace: Callable[[JaxprEqn], Sequence[JaxprEqn]],
) -> Jaxpr:
    """Replaces the equations at ``paths``. Other calls of the same function stay unchanged."""
    around_replaced = {path[:depth] for path in paths for depth in range(1, len(path))}

    def rewrite(jaxpr: Jaxpr, enclosing: EquationPath) -> Jaxpr:
        equations: list[JaxprEqn] = []
        for equation in jaxpr.eqns:
            path = (*enclosing, equation)
            if path in paths:
                equations += replace(equation)
            elif path in around_replaced:
                equations.append(rewrite_inside(path))
            else:
                equations.append(equation)
        return replace_equations(jaxpr, equations)

    def rewrite_inside(path: EquationPath) -> JaxprEqn:
        equation = path[-1]
        if equation.primitive is gradient_p:
            loss = equation.params["loss"]
            loss = dataclasses.replace(loss, jaxpr=rewrite(loss.jaxpr, path))
            return equation.replace(params={**equation.params, "loss": loss})
        return map_bodies(equation, lambda body: rewrite(body, path))

    return rewrite(jaxpr, ())


def to_label_rule(rule: PathRule, enclosing: EquationPath = ()) -> LabelRule:
    """Adapts a rule to ``propagate_labels``, for a jaxpr inside the equations ``enclosing``."""

    def label_rule(equation: JaxprEqn, operands: list[Labels]) -> Sequence[Labels] | None:
        path = (*enclosing, equation)
        results = rule(path, operands)
        if results is None and get_op_kind(equation) in CONTROL_FLOW:
            return propagate_inside(path, operands, rule)
        return results

    return label_rule


def propagate_inside(path: EquationPath, operands: list[Labels], rule: PathRule) -> list[Labels]:
    """Returns the result labels of a call, loop or branch, applying ``rule`` only to its bodies."""
    body_rule = to_label_rule(rule, path)

    def label_rule(equation: JaxprEqn, operands: list[Labels]) -> Sequence[Labels] | None:
        if equation is path[-1]:
            return None
        return body_rule(equation, operands)

    return propagate_through_equation(path[-1], operands, label_rule)
