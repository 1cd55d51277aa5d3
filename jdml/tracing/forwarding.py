"""Shows which arguments a function without gradients returns unchanged.

``nnx.remat`` returns all variables of its module, and ``nnx.scan`` then stacks them again. The
weights of such a model look like new state, although they are only read. Without a backward pass a
checkpoint has no effect, so it can be inlined. JAX then drops what a loop only passes through.
"""

import functools
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.dataflow import filter_variables
from jdml.tracing.interpret import bind_nested, evaluate, is_plain_call, use_source_info
from jdml.tracing.primitives import (
    GRADIENT_CALL,
    OpKind,
    get_equation_params,
    get_op_kind,
    is_checkpoint,
)
from jdml.tracing.walk import get_bodies, walk_bodies, walk_equations


def forward_unchanged(jaxpr: Jaxpr) -> Jaxpr:
    """Returns an equivalent jaxpr in which no checkpoint hides an unchanged array.

    A jaxpr with a recorded loss or a recomputing backward pass is returned as it is.
    """
    equations = list(walk_equations(jaxpr))
    if not any(map(_hides_unchanged, equations)) or any(map(_is_for_gradient, equations)):
        return jaxpr
    return jax.make_jaxpr(functools.partial(_evaluate, jaxpr))(*jaxpr.in_avals)


def _is_for_gradient(equation: JaxprEqn) -> bool:
    if is_checkpoint(equation):
        return bool(get_equation_params(equation).get("differentiated"))
    return equation.primitive.name == GRADIENT_CALL


def _hides_unchanged(equation: JaxprEqn) -> bool:
    if not is_checkpoint(equation):
        return False
    body = get_bodies(equation)[0].jaxpr
    return not set(body.invars).isdisjoint(filter_variables(body.outvars))


def _evaluate(jaxpr: Jaxpr, *arguments: Any) -> list[Any]:
    return evaluate(jaxpr, arguments, _trace_again)


def _trace_again(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
    if not _hides_unchanged(equation) and not any(map(_hides_unchanged, walk_bodies(equation))):
        return None
    if is_checkpoint(equation):
        with use_source_info(equation):
            return _evaluate(get_bodies(equation)[0].jaxpr, *operands)
    is_loop_or_branch = get_op_kind(equation) in (OpKind.WHILE, OpKind.SCAN, OpKind.COND)
    if is_plain_call(equation) or is_loop_or_branch:
        return bind_nested(equation, _evaluate, operands)
    return None
