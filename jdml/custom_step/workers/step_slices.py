"""Evaluates parts of one data-parallel replica's step, so that a check can trace only that part.

:mod:`.method_checks` needs the code after the gradients, and :mod:`.objective` the code before a
loss. Both replace the *methods* (Optax updates that communicate) with stubs.

A *gradient call* is the equation that ``jdml.value_and_grad`` leaves in the step. Of a loop around
one, only the first iteration is evaluated, so that a check does not take the effects of an earlier
update for part of the next.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.program import ProgramSignature
from jdml.tracing.dataflow import find_needed_equations
from jdml.tracing.interpret import (
    bind_with_bodies,
    evaluate,
    get_constants,
    read_values,
    run_equations,
)
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_bodies, get_scan_counts, walk_equations

_has_stubs = jax.make_user_context(False)
"""Keeps traces whose methods are stubs apart from the real ones in JAX's caches."""


def trace_with_stubs(signature: ProgramSignature, types: Sequence[Any], kind: str) -> Jaxpr:
    """Traces one worker's step, for a caller that has replaced the methods by ``standing_in``.

    ``kind`` names the stubs in JAX's cache keys, so different stubs need different names.
    """
    mesh = signature.layout.mesh.value if signature.sets_mesh else None
    with _has_stubs(kind):
        return signature.layout.analysis.step.trace(types, mesh).jaxpr


def evaluate_with_gradient(jaxpr: Jaxpr, gradient: jax.Array, *arguments: Any) -> list[Any]:
    """Evaluates a step without its losses; each gradient is filled with the scalar ``gradient``."""

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if equation.primitive is gradient_p:
            loss = equation.params["loss"]
            grads = [jnp.full_like(param, gradient) for param in operands[: loss.num_params]]
            return grads + make_zeros(loss.jaxpr.out_avals)
        if not _has_gradient_call(equation):
            return None
        functions = [
            lambda *xs, body=body: evaluate_with_gradient(body.jaxpr, gradient, *xs)
            for body in get_bodies(equation)
        ]
        kind = get_op_kind(equation)
        if kind is OpKind.SCAN:
            results = functions[0](*_get_body_arguments(equation, operands))
            pairs = zip(results, equation.outvars, strict=True)
            return [_broadcast_to(result, variable.aval) for result, variable in pairs]
        if kind is OpKind.COND:
            return bind_with_bodies(equation, functions, operands)
        return functions[0](*operands) if kind is OpKind.CALL else None

    return evaluate(jaxpr, arguments, rule)


def compute_operands(jaxpr: Jaxpr, call: JaxprEqn, arguments: Sequence[Any]) -> list[Any]:
    """Returns the operands of a gradient call. The results of earlier calls count as zeros."""

    def skip_gradients(equation: JaxprEqn, _: list[Any]) -> list[Any] | None:
        if not _has_gradient_call(equation):
            return None
        return make_zeros([variable.aval for variable in equation.outvars])

    enclosing = next(equation for equation in jaxpr.eqns if call in _list_with_nested(equation))
    values = get_constants(jaxpr) | dict(zip(jaxpr.invars, arguments, strict=True))
    run_equations(find_needed_equations(jaxpr.eqns, enclosing.invars), values, skip_gradients)
    operands = read_values(values, enclosing.invars)
    if enclosing is call:
        return operands
    body = next(body.jaxpr for body in get_bodies(enclosing) if call in walk_equations(body.jaxpr))
    return compute_operands(body, call, _get_body_arguments(enclosing, operands))


def make_zeros(types: Sequence[Any]) -> list[jax.Array]:
    """Returns an array of zeros for each type."""
    return [jnp.zeros(array_type.shape, array_type.dtype) for array_type in types]


def _get_body_arguments(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
    """Returns the arguments of a call, of a branch, or of a loop's first iteration."""
    kind = get_op_kind(equation)
    if kind is OpKind.COND:
        return operands[1:]
    if kind is OpKind.WHILE:
        return operands[equation.params["cond_nconsts"] :]
    if kind is OpKind.SCAN:
        start = sum(get_scan_counts(equation))
        return [*operands[:start], *(stacked[0] for stacked in operands[start:])]
    return operands


def _broadcast_to(value: Any, array_type: Any) -> Any:
    is_carry = jnp.shape(value) == array_type.shape
    return value if is_carry else jnp.broadcast_to(value, array_type.shape)


def _list_with_nested(equation: JaxprEqn) -> list[JaxprEqn]:
    equations = [equation]
    for body in get_bodies(equation):
        equations += walk_equations(body.jaxpr)
    return equations


def _has_gradient_call(equation: JaxprEqn) -> bool:
    return any(nested.primitive is gradient_p for nested in _list_with_nested(equation))
