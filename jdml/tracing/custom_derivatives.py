"""Traces the rule of a custom derivative, which an equation holds only as a Python function."""

import functools
from typing import NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml.tracing.interpret import bind_with_vjp
from jdml.tracing.walk import is_float


class TracedDerivative(NamedTuple):
    """The jaxprs from operands to results and residuals, and from these and cotangents back."""

    forward: ClosedJaxpr
    backward: ClosedJaxpr
    num_residuals: int


def trace_custom_derivative(call: JaxprEqn) -> TracedDerivative | None:
    """The passes of a custom derivative, or None if its rule cannot be traced."""
    try:
        trace = jax.make_jaxpr(functools.partial(bind_with_vjp, call), return_shape=True)
        forward, (results, pull) = trace(*(x.aval for x in call.invars))
        backward = jax.make_jaxpr(lambda f, ys: f(ys))(pull, list(filter(is_float, results)))
    except Exception:  # a derivative that the loss never asks for may fail in any way
        return None
    return TracedDerivative(forward, backward, len(forward.out_avals) - len(results))
