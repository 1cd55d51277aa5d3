"""Traces the forward and backward passes of a ``custom_jvp`` or ``custom_vjp`` call.

A jaxpr stores a custom derivative rule only as a Python function. Analyses that need to inspect or
compare the rule use this module to turn it into jaxprs.
"""

import functools
from typing import NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.interpret import bind_with_vjp
from jdml.tracing.walk import is_float


class TracedDerivative(NamedTuple):
    """The two passes of a custom derivative, as jaxprs.

    Attributes:
      forward: Maps the call's operands to ``(*results, *residuals)``.
      backward: Maps ``(*residuals, *cotangents)`` to the gradients of the floating-point operands.
      num_residuals: The number of arrays that ``forward`` saves for ``backward``.
    """

    forward: Jaxpr
    backward: Jaxpr
    num_residuals: int


def trace_custom_derivative(call: JaxprEqn) -> TracedDerivative | None:
    """Returns both passes of a custom derivative, or None if its rule cannot be traced."""
    try:
        return trace_both_passes(call)
    except Exception:  # A rule that the loss never uses may raise anything.
        return None


def trace_both_passes(call: JaxprEqn) -> TracedDerivative:
    """Works like :func:`trace_custom_derivative`, but lets the rule's errors through."""
    trace = jax.make_jaxpr(functools.partial(bind_with_vjp, call), return_shape=True)
    forward, (results, pullback) = trace(*(x.aval for x in call.invars))
    backward = jax.make_jaxpr(lambda f, ys: f(ys))(pullback, list(filter(is_float, results)))
    return TracedDerivative(forward, backward, len(forward.out_avals) - len(results))
