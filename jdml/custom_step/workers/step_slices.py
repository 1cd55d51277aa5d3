"""Evaluates parts of one worker's step, so that a check can trace only that part.

:mod:`.method_checks` needs the code after the gradients, with stubs in place of the methods.

Of a loop around a gradient call, only the first iteration is evaluated, so that a check does not
take the effects of an earlier update for part of the next.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.custom_step.gradient_call import gradient_p
from jdml.tracing.call import make_zeros
from jdml.tracing.interpret import bind_with_bodies, evaluate
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_bodies, get_scan_counts, get_shape, walk_bodies


def evaluate_with_gradient(jaxpr: Jaxpr, gradient: jax.Array, *arguments: Any) -> list[Any]:
    """Evaluates a step without its losses; each gradient is filled with the scalar ``gradient``."""

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if equation.primitive is gradient_p:
            loss = equation.params["loss"]
            grads = [jnp.full_like(param, gradient) for param in operands[: loss.num_params]]
            return [*grads, *make_zeros(loss.jaxpr.out_avals)]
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
            return [jnp.broadcast_to(result, get_shape(variable)) for result, variable in pairs]
        if kind is OpKind.COND:
            return bind_with_bodies(equation, functions, operands)
        return functions[0](*operands) if kind is OpKind.CALL else None

    return evaluate(jaxpr, arguments, rule)


def _get_body_arguments(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
    """Returns the arguments of a scan's first iteration."""
    start = sum(get_scan_counts(equation))
    return [*operands[:start], *(stacked[0] for stacked in operands[start:])]


def _has_gradient_call(equation: JaxprEqn) -> bool:
    return any(nested.primitive is gradient_p for nested in walk_bodies(equation))
