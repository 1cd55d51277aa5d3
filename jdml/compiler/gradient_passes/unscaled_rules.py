"""Hides the loss scale from ``custom_vjp`` rules, which may clip a gradient or add to it::

    dx = backward(residuals, dy)                    # before; dy is scaled
    dx = backward(residuals, dy / scale) * scale    # after, with float32 in place of float16

A rule keeps its scaled cotangents if it is linear, or belongs to jdml's or to Flax's fp8 layers. So
does a rule that calls a kernel, in which unscaled values could underflow.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._internals.equations import files_of_derivative
from jdml.compiler.analysis.batch_splitting.nonlinear_rules import is_linear_rule
from jdml.tracing.call import trace_call
from jdml.tracing.custom_derivatives import make_custom_vjp, trace_custom_derivative
from jdml.tracing.interpret import bind, bind_nested, evaluate
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    OpKind,
    get_op_kind,
    get_primitive_name,
    has_custom_rules,
)
from jdml.tracing.walk import get_bodies, get_dtype, is_in_package, walk_bodies, walk_equations

_OWN_LAYERS = ("jdml.communicate", "jdml.kernels", "jdml.models")


def call_with_unscaled_rules(scale: jax.Array, loss: Callable[..., Any], *arguments: Any) -> Any:
    """Returns ``loss(*arguments)``, for a loss that is multiplied by ``scale``."""
    traced = trace_call(loss, *arguments)
    return traced.rebuild(_evaluate_loss(scale, traced.jaxpr, *traced.inputs))


def _evaluate_loss(scale: jax.Array, jaxpr: Jaxpr, *arguments: Any) -> list[Any]:
    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if _is_users_rule(equation):
            return _call_unscaled(scale, equation, operands)
        if has_custom_rules(equation) or not any(map(_is_users_rule, walk_bodies(equation))):
            return None
        return bind_nested(equation, functools.partial(_evaluate_loss, scale), operands)

    return evaluate(jaxpr, arguments, rule)


def _is_users_rule(equation: JaxprEqn) -> bool:
    if get_primitive_name(equation) != "custom_vjp_call":
        return False
    file = files_of_derivative(equation)[0]
    return not (file.endswith("fp8_ops.py") or any(is_in_package(file, x) for x in _OWN_LAYERS))


def _call_unscaled(scale: jax.Array, call: JaxprEqn, operands: list[Any]) -> list[Any] | None:
    passes = None if is_linear_rule(call) else trace_custom_derivative(call)
    if passes is None or any(map(_may_need_float16, walk_equations(passes.backward))):
        return None

    def backward(scale: jax.Array, *arguments: Any) -> list[Any]:
        residuals = arguments[: passes.num_residuals]
        scaled = list(map(_widen, arguments[passes.num_residuals :]))
        # A clip would hide an overflow, so that becomes a NaN, which also bypasses the rule. At
        # scale 1 it is the model's own, and the rule may be there to remove it.
        nans = [jnp.where(scale > 1, 0 * cotangent, 0) for cotangent in scaled]
        cotangents = [
            (x + nan) / scale.astype(x.dtype) for x, nan in zip(scaled, nans, strict=True)
        ]
        gradients = _evaluate_in_float32(passes.backward, *residuals, *cotangents)
        for index, (gradient, nan) in enumerate(zip(gradients, nans, strict=False)):
            if jax.typeof(gradient) == jax.typeof(nan):
                gradients[index] = gradient + nan
        pairs = zip(gradients, passes.backward.out_avals, strict=True)
        return [(x * scale.astype(x.dtype)).astype(aval.dtype) for x, aval in pairs]

    def forward(_: jax.Array, *operands: Any) -> list[Any]:
        return evaluate(passes.forward, operands)

    unscaled = make_custom_vjp(call, lambda _, *operands: bind(call, operands), forward, backward)
    return unscaled(scale, *operands)


def _may_need_float16(equation: JaxprEqn) -> bool:
    """Checks for a kernel, or for another operation in float16 whose types cannot be changed."""
    kind = get_op_kind(equation)
    if kind in (OpKind.OPAQUE, OpKind.KERNEL):
        return bool(equation.outvars)  # A print has no results.
    has_typed_body = bool(get_bodies(equation)) and kind not in CONTROL_FLOW
    is_bitcast = get_primitive_name(equation) == "bitcast_convert_type"
    return (has_typed_body or is_bitcast) and _has_float16(equation)


def _evaluate_in_float32(jaxpr: Jaxpr, *arguments: Any) -> list[Any]:
    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if not any(map(_has_float16, (equation, *walk_bodies(equation)))):
            return None
        operands = list(map(_widen, operands))
        if get_op_kind(equation) in CONTROL_FLOW:
            return bind_nested(equation, _evaluate_in_float32, operands)
        narrow = [name for name, x in equation.params.items() if x is jnp.dtype("float16")]
        params = equation.params | dict.fromkeys(narrow, jnp.dtype("float32"))
        return bind(equation, operands, params)

    return list(map(_widen, evaluate(jaxpr, arguments, rule)))


def _has_float16(equation: JaxprEqn) -> bool:
    return any(get_dtype(x) == jnp.float16 for x in (*equation.invars, *equation.outvars))


def _widen(value: Any) -> jax.Array:
    array = jnp.asarray(value)
    return array.astype(jnp.float32) if array.dtype == jnp.float16 else array
