"""A matmul primitive that is a ``dot_general`` to every pass, and is rounded to fp8 when lowered.

It has the name and the parameters of JAX's primitive, so jdml's analyses shard it, split it and
recompute it like any other matmul. Its ``precision`` holds the *role* of each operand::

    y  = dot_general[precision=("activation", "weight")] x w
    dx = dot_general[precision=("gradient", "weight")] dy w
    dw = dot_general[precision=("gradient", "activation")] dy x

Gradients become e5m2, and the other operands e4m3. An operand that is multiplied by a weight has a
scale per row, so the examples stay independent. Weights and both operands of ``dw`` have one scale,
or one per index of their batch dims, such as an expert or a worker. In a ``shard_map``, each shard
has its own scales.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
from jax.extend import core
from jax.interpreters import ad, batching, mlir, xla

from jdml.models.float8 import FORWARD, GRADIENT, apply_scales, quantise
from jdml.tracing.dataflow import find_dependents
from jdml.tracing.interpret import evaluate

Role = Literal["activation", "weight", "gradient"]
Roles = tuple[Role, ...]

float8_dot_p = core.Primitive("dot_general")


def is_float8_dot(equation: core.JaxprEqn) -> bool:
    """Checks whether an equation is a matmul in fp8."""
    return equation.primitive is float8_dot_p


def as_float8_dot(equation: core.JaxprEqn, roles: Roles) -> core.JaxprEqn:
    """Converts one of JAX's ``dot_general`` equations, given the role of each operand."""
    return equation.replace(primitive=float8_dot_p, params=equation.params | {"precision": roles})


@dataclasses.dataclass(frozen=True)
class Float8Policy:
    """A checkpoint policy that saves an fp8 matmul if ``policy`` would save the plain one.

    JAX's policies recognize a matmul by the identity of its primitive, and not by its name.
    """

    policy: Callable[..., Any]

    def __call__(self, primitive: core.Primitive, *operands: Any, **params: Any) -> Any:
        if primitive is float8_dot_p:
            return self.policy(jax.lax.dot_general_p, *operands, **params | {"precision": None})
        return self.policy(primitive, *operands, **params)


def _compute(left: jax.Array, right: jax.Array, *, precision: Roles, **params: Any) -> jax.Array:
    """Rounds the operands to fp8, multiplies them, and scales the product back."""
    dtype = params["preferred_element_type"] or jnp.result_type(left, right)
    contracted, batch = params["dimension_numbers"]
    left8, left_scale = _quantize(left, precision, contracted[0], batch[0])
    right8, right_scale = _quantize(right, precision[::-1], contracted[1], batch[1])
    product = jax.lax.dot_general(
        left8,
        right8,
        (contracted, batch),
        # This turns off cuBLAS's fast accumulation for gradients, as Flax's fp8 layers do.
        precision="highest" if "gradient" in precision else "default",
        # Devices add their partial sums in this dtype. The unscaled product would overflow float16.
        preferred_element_type=jnp.float32 if dtype == jnp.float32 else jnp.bfloat16,
        out_sharding=params["out_sharding"],
    )
    # The product has the batch dims, then the left operand's other dims, then the right one's.
    left_scale = jnp.expand_dims(left_scale, range(left_scale.ndim, product.ndim))
    right_scale = jnp.expand_dims(right_scale, range(len(batch[0]), left.ndim - len(contracted[0])))
    return apply_scales(product, left_scale, right_scale).astype(dtype)


def _quantize(
    operand: jax.Array, roles: Roles, contracted: Sequence[int], batch: Sequence[int]
) -> tuple[jax.Array, jax.Array]:
    """Returns the fp8 values, and their scales with the batch dims first and no contracted dims.

    ``roles`` begins with that of ``operand``.
    """
    role, other_role = roles
    free = tuple(dim for dim in range(operand.ndim) if dim not in (*contracted, *batch))
    if other_role == "weight":
        peak = jnp.max(jnp.abs(operand), contracted, keepdims=True)
    else:
        # In a weight's gradient, this reuses the tokens' maxima from the other two matmuls.
        peak = jnp.max(jnp.abs(operand), free, keepdims=True).max(contracted, keepdims=True)
    dtype = GRADIENT if role == "gradient" else FORWARD
    values, scale = quantise(operand, dtype, peak)
    scale = scale.transpose(*contracted, *batch, *free)
    return values, scale.squeeze(range(len(contracted)))


# JAX's own rules derive the shapes, the transposes and the batched form of the matmul.


def _plain_dot(left: Any, right: Any, **params: Any) -> jax.Array:
    return jax.lax.dot_general_p.bind(left, right, **params | {"precision": None})


def _call_in_float8(function: Callable[..., Any], operands: Sequence[Any], roles: Roles) -> Any:
    """Calls a function of two operands that has one plain matmul, with that matmul in fp8."""
    jaxpr = jax.make_jaxpr(function)(*operands)
    from_first = find_dependents(jaxpr.eqns, jaxpr.jaxpr.invars[:1])

    def rule(equation: core.JaxprEqn, values: list[Any]) -> list[Any] | None:
        if equation.primitive is not jax.lax.dot_general_p:
            return None
        ordered = roles if equation.invars[0] in from_first else roles[::-1]
        return [float8_dot_p.bind(*values, **equation.params | {"precision": ordered})]

    (result,) = evaluate(jaxpr, operands, rule)
    return result


def _abstract_eval(*operands: Any, **params: Any) -> Any:
    return jax.lax.dot_general_p.abstract_eval(*operands, **params | {"precision": None})


def _transpose_rule(gradient: Any, left: Any, right: Any, **params: Any) -> list[Any]:
    if isinstance(gradient, ad.Zero):
        return [None, None]
    is_for_left = ad.is_undefined_primal(left)
    unknown, known = (left, right) if is_for_left else (right, left)

    def transpose(gradient: jax.Array, known: jax.Array) -> Any:
        def linear(x: jax.Array) -> jax.Array:
            return _plain_dot(x, known, **params) if is_for_left else _plain_dot(known, x, **params)

        return jax.linear_transpose(linear, unknown.aval)(gradient)

    known_role = params["precision"][1 if is_for_left else 0]
    result = _call_in_float8(transpose, (gradient, known), ("gradient", known_role))
    return [result, None] if is_for_left else [None, result]


def _batching_rule(operands: Sequence[Any], dims: Sequence[Any], **params: Any) -> tuple[Any, int]:
    if "weight" not in params["precision"]:
        # Only a batch dim keeps the scales apart, which private per-example gradients rely on.
        pairs = list(zip(operands, dims, strict=True))
        size = next(operand.shape[dim] for operand, dim in pairs if dim is not None)
        operands = [batching.bdim_at_front(operand, dim, size) for operand, dim in pairs]
        dims = (0, 0)
    mapped = jax.vmap(functools.partial(_plain_dot, **params), tuple(dims))
    return _call_in_float8(mapped, operands, params["precision"]), 0


float8_dot_p.def_impl(functools.partial(xla.apply_primitive, float8_dot_p))
float8_dot_p.def_effectful_abstract_eval(_abstract_eval)
ad.defjvp(
    float8_dot_p,
    lambda tangent, _, right, **params: float8_dot_p.bind(tangent, right, **params),
    lambda tangent, left, _, **params: float8_dot_p.bind(left, tangent, **params),
)
ad.primitive_transposes[float8_dot_p] = _transpose_rule
batching.primitive_batchers[float8_dot_p] = _batching_rule
mlir.register_lowering(float8_dot_p, mlir.lower_fun(_compute, multiple_results=False))
