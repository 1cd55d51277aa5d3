"""Traces the forward and backward passes of a ``custom_jvp`` or ``custom_vjp`` call.

A jaxpr stores a custom derivative rule only as a Python function. Analyses that need to inspect or
compare the rule use this module to turn it into jaxprs.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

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


def make_custom_vjp(
    call: JaxprEqn,
    function: Callable[..., Sequence[Any]],
    forward: Callable[..., Sequence[Any]],
    backward: Callable[..., Sequence[Any]],
) -> Callable[..., list[Any]]:
    """Returns ``function(context, *operands)``, which replaces ``call``, with these two passes.

    The passes are as in :class:`TracedDerivative`, but first take ``context``, which gets no
    gradient. A rule may run after its caller's trace has ended, so it cannot close over arrays.
    """

    def save_residuals(context: Any, *operands: Any) -> tuple[list[Any], Any]:
        outputs = list(forward(context, *operands))
        return outputs[: len(call.outvars)], (context, outputs[len(call.outvars) :])

    def pull_back(saved: Any, cotangents: list[Any]) -> tuple[Any, ...]:
        context, residuals = saved
        gradients = backward(context, *residuals, *filter(is_float, cotangents))
        by_position = dict(zip(find_float_operands(call), gradients, strict=True))
        return None, *map(by_position.get, range(len(call.invars)))

    replacement = jax.custom_vjp(lambda *arguments: list(function(*arguments)))
    replacement.defvjp(save_residuals, pull_back)
    return replacement


def find_float_operands(call: JaxprEqn) -> list[int]:
    """Returns the positions of the operands that get a gradient; closed-over constants get none."""
    positions = range(call.params["num_consts"], len(call.invars))
    return [position for position in positions if is_float(call.invars[position].aval)]
