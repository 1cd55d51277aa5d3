"""Mixed precision for a model in float32, like ``torch.autocast`` (Micikevicius et al. 2018).

Only matmuls and convolutions change, and their results are float32 again. So weights, norms,
softmax, sums and the loss keep their dtype, and XLA fuses the casts into these operations.
"""

import enum
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._checks import check_choice
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.tracing.flow import NO_LABELS, Labels, follow
from jdml.tracing.interpret import equations_of
from jdml.tracing.positions import find_positions, num_terms
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, Kind, kind_of, name_of
from jdml.tracing.walk import AnyJaxpr, bodies, dtype_of, equations, rewritten, source_line

Precision = Literal["bfloat16", "float16"]

_PRODUCTS = (Kind.MATMUL, Kind.CONVOLUTION)
_WITH_OWN_RULES = (*CUSTOM_DERIVATIVES, "custom_vmap_call")
"""Calls whose bodies are not what runs under ``jax.grad``."""


def mixed_precision(loss_fn: Function, dtype: Precision = "bfloat16") -> Function:
    """Returns ``loss_fn`` with 16 bits in the matmuls and convolutions that depend on weights.

    This holds for both passes, also in scans, branches and checkpoints. Float32 stays in a matmul

    - of angles or positions: its result reaches a sine, a cosine or a complex exponential, or
      becomes an integer; or an operand was an integer of more than 8 bits;
    - that sums nothing, as an outer product;
    - without weights, with a ``precision`` of its own, or inside a custom derivative.

    float16 needs :func:`jdml.train.dynamic_loss_scale`. Apply this rewrite before the others.

    >>> import jax.numpy as jnp
    >>> from jdml.rewrite import mixed_precision
    >>> print(mixed_precision(lambda w, x: x @ w)(jnp.array([1.001, 1.0]), jnp.ones(2)))
    2.0

    Args:
      loss_fn: Any function whose first argument holds the weights.
      dtype: ``"bfloat16"`` or ``"float16"``.
    """
    check_choice("mixed_precision", "dtype", dtype, get_args(Precision))

    def rewrite(jaxpr: ClosedJaxpr, is_weight: list[bool]) -> ClosedJaxpr:
        # Calls of a jitted function share its body, and only one of them may compute angles.
        jaxpr = rewritten(
            jaxpr, lambda x: [x.replace() if _is_float32_product(x) else x], _has_own_rules
        )
        chosen = set(map(id, find_products(jaxpr, is_weight).cast))
        return rewritten(
            jaxpr, lambda x: _cast(x, dtype) if id(x) in chosen else [x], _has_own_rules
        )

    return with_rewritten_jaxpr(loss_fn, rewrite)


class Reason(enum.Enum):
    """Why a product with weights stays in float32; a value continues "float32 stays there, "."""

    OWN = "for a precision or a derivative of its own"
    POSITIONS = "for angles or positions"
    NO_SUM = "for a product without a sum"


class Products(NamedTuple):
    """The float32 products that get 16 bits, and the lines of those with weights that do not."""

    cast: list[JaxprEqn]
    kept: dict[Reason, list[str]]


def find_products(jaxpr: AnyJaxpr, is_weight: list[bool]) -> Products:
    """What :func:`mixed_precision` does with a traced function."""
    cast: dict[int, JaxprEqn] = {}
    kept: dict[Reason, set[int]] = {reason: set() for reason in Reason}
    of_positions = find_positions(jaxpr).products

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        if not any(operands):
            return [NO_LABELS] * len(equation.outvars)
        if _has_own_rules(equation):
            if any(map(_is_float32_product, equations(bodies(equation)[0].jaxpr))):
                kept[Reason.OWN].add(id(equation))
            return [NO_LABELS.union(*operands)] * len(equation.outvars)
        if kind_of(equation) in _PRODUCTS and _is_float32_product(equation):
            if equation.params["precision"] not in (None, (jax.lax.Precision.DEFAULT,) * 2):
                kept[Reason.OWN].add(id(equation))
            elif id(equation) in of_positions:
                kept[Reason.POSITIONS].add(id(equation))
            elif num_terms(equation) == 1:  # no faster in 16 bits, and often positions times slopes
                kept[Reason.NO_SUM].add(id(equation))
            else:
                cast[id(equation)] = equation
        return None

    follow(jaxpr, [frozenset({"weights"}) if x else NO_LABELS for x in is_weight], rule)
    lines = {
        reason: list(dict.fromkeys(_lines_of(jaxpr, ids, "an unknown line")))
        for reason, ids in kept.items()
        if ids
    }
    return Products(list(cast.values()), lines)


def _lines_of(jaxpr: AnyJaxpr, wanted: Collection[int], around: str) -> Iterator[str]:
    """The lines of the equations with these ids; one inside a library has that of its call."""
    for equation in jaxpr.eqns:
        if id(equation) in wanted:
            yield source_line(equation) or around
        for body in bodies(equation):
            yield from _lines_of(body.jaxpr, wanted, source_line(equation) or around)


def _has_own_rules(equation: JaxprEqn) -> bool:
    return name_of(equation) in _WITH_OWN_RULES


def _is_float32_product(equation: JaxprEqn) -> bool:
    if kind_of(equation) not in (*_PRODUCTS, Kind.KERNEL):
        return False
    operands = [dtype_of(x) for x in equation.invars[:2]]
    return jnp.float32 in operands and dtype_of(equation.outvars[0]) == jnp.float32


def _cast(equation: JaxprEqn, dtype: Precision) -> list[JaxprEqn]:
    def product(left: jax.Array, right: jax.Array, *group_sizes: jax.Array) -> jax.Array:
        # With a result in 16 bits, the matmuls of the backward pass get such operands too.
        params = equation.params | {"preferred_element_type": jnp.dtype(dtype)}
        operands = left.astype(dtype), right.astype(dtype), *group_sizes
        return equation.primitive.bind(*operands, **params).astype(jnp.float32)

    return equations_of(product, equation)
