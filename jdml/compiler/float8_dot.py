"""A matmul primitive that is a ``dot_general`` to every pass, and is rounded to fp8 when lowered.

It has the name and the parameters of JAX's primitive, so jdml's analyses shard it, split it and
recompute it like any other matmul. Its ``precision`` holds the *role* of each operand::

    y  = dot_general[precision=("activation", "weight")] x w
    dx = dot_general[precision=("gradient", "weight")] dy w
    dw = dot_general[precision=("gradient", "activation")] dy x

Gradients become e5m2, and the other operands e4m3. An operand that is multiplied by a weight has a
scale per row, so the examples stay independent. In ``dw``, x has the same scales, and they are
multiplied into ``dy``. That product and the weights have one scale, or one per index of their batch
dims, such as an expert or a worker. In a ``shard_map``, each shard has its own scales.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core
from jax.interpreters import ad, batching, mlir, xla

from jdml.kernels.float8 import (
    FORWARD,
    GRADIENT,
    UNIT_SCALE,
    apply_scales,
    quantise,
    quantise_for_weight_gradient,
)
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


class _Operand(NamedTuple):
    """An operand of a matmul, with its dims in ``dimension_numbers``."""

    array: jax.Array
    role: Role
    contracted: Sequence[int]
    batch: Sequence[int]

    @property
    def free(self) -> tuple[int, ...]:
        others = (*self.contracted, *self.batch)
        return tuple(dim for dim in range(self.array.ndim) if dim not in others)

    @property
    def dim_order(self) -> tuple[int, ...]:
        """The dims in an order in which those that both operands have come first, and match."""
        return (*self.contracted, *self.batch, *self.free)

    def find_peaks(self, dims: Sequence[int]) -> jax.Array:
        return jnp.max(jnp.abs(self.array), dims, keepdims=True)

    def drop_contracted(self, scale: jax.Array) -> jax.Array:
        """Returns a scale of this operand with the batch dims first, and no contracted dims."""
        return scale.transpose(self.dim_order).squeeze(range(len(self.contracted)))


_Rounded = tuple[jax.Array, jax.Array]
"""The fp8 values of an operand, and their scales in the form of ``_Operand.drop_contracted``."""


def _compute(*arrays: jax.Array, precision: Roles, **params: Any) -> jax.Array:
    """Rounds the operands to fp8, multiplies them, and scales the product back."""
    dtype = params["preferred_element_type"] or jnp.result_type(*arrays)
    contracted, batch = params["dimension_numbers"]
    left, right = map(_Operand, arrays, precision, contracted, batch)
    if precision == ("activation", "gradient"):
        rounded = _quantize_rows(left, right)
    elif precision == ("gradient", "activation"):
        rounded = _quantize_rows(right, left)[::-1]
    else:
        rounded = _quantize(left, right.role), _quantize(right, left.role)
    (left8, left_scale), (right8, right_scale) = rounded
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
    num_batch_dims = len(left.batch)
    left_dims = range(num_batch_dims, num_batch_dims + len(left.free))
    right_scale = jnp.expand_dims(right_scale, left_dims)
    return apply_scales(product, left_scale, right_scale).astype(dtype)


def _quantize(operand: _Operand, other_role: Role) -> _Rounded:
    """Rounds an operand by itself: row by row if the other one is a weight, or else as a whole."""
    if other_role == "weight":
        peak = operand.find_peaks(operand.contracted)
    else:
        peak = operand.find_peaks(operand.free).max(operand.contracted, keepdims=True)
    values, scale = quantise(
        operand.array, GRADIENT if operand.role == "gradient" else FORWARD, peak
    )
    return values, operand.drop_contracted(scale)


def _quantize_rows(x: _Operand, dy: _Operand) -> tuple[_Rounded, _Rounded]:
    """Rounds both operands of a weight's gradient, which sums over their rows."""
    peaks = x.find_peaks(x.free)
    x8, _ = quantise(x.array, FORWARD, peaks)
    # Give the peaks the dims of dy.
    peaks = peaks.transpose(x.dim_order)
    peaks = peaks.squeeze(range(peaks.ndim - len(x.free), peaks.ndim))
    peaks = jnp.expand_dims(peaks, range(peaks.ndim, dy.array.ndim))
    peaks = peaks.transpose(np.argsort(dy.dim_order).tolist())
    dy8, dy_scale = quantise_for_weight_gradient(dy.array, peaks, dy.contracted, dy.free)
    x_scale = jnp.full((1,) * (len(x.batch) + len(x.free)), UNIT_SCALE, jnp.float32)
    return (x8, x_scale), (dy8, dy.drop_contracted(dy_scale))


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
