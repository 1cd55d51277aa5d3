"""Mixed precision for a float32 model, like ``torch.autocast`` (Micikevicius et al. 2018).

The pass rewrites the contractions (matmuls and convolutions) that depend on weights::

    y = x @ w                                                      # before
    y = (x.astype(bfloat16) @ w.astype(bfloat16)).astype(float32)  # after

Results are cast back to float32, so weights, norms, softmax, sums and the loss keep their dtype.
XLA fuses the casts into these operations. A contraction that is unsafe or pointless to cast is left
unchanged, and the Trainer uses :func:`plan_precision` to report the reason.

``"float8"`` casts to bfloat16, and then runs the passes in ``float8`` and ``float8_copies``.
"""

import enum
import functools
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple, get_args

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml._checks import check_choice
from jdml._typing import Precision
from jdml.compiler.analysis.precision_sensitivity import (
    find_precision_sensitivity,
    get_contraction_size,
)
from jdml.compiler.analysis.weight_sources import with_distinct_contractions
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.loss_passes.float8 import convert_to_float8, find_layers, revert_float8
from jdml.compiler.loss_passes.float8_copies import (
    Copy,
    convert_copies,
    find_copies_in_loss,
    find_mismatches,
)
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import OpKind, get_op_kind, has_custom_rules
from jdml.tracing.walk import get_bodies, get_dtype, rewrite_jaxpr, source_line, walk_equations

_CONTRACTION_KINDS = (OpKind.MATMUL, OpKind.CONVOLUTION)
_WEIGHTS: Labels = frozenset({"weights"})


def mixed_precision[Function: Callable[..., Any]](
    loss_fn: Function, dtype: Precision = "bfloat16"
) -> Function:
    """Returns ``loss_fn`` with its weight-dependent matmuls and convolutions cast to 16 bits.

    The casts apply to the forward and backward passes, including inside scans, branches and
    checkpoints. A matmul stays in float32 if:

    - it computes angles or positions: its result reaches a sine, a cosine or a complex exponential
      or is cast to an integer, or an operand was an integer of more than 8 bits;
    - it does not sum over anything, like an outer product;
    - it does not depend on weights, sets an explicit ``precision``, or is in a custom derivative.

    ``"float8"`` is bfloat16 with large layers in fp8, except for input layers, heads and routers.
    It also applies to a copy of the network among the constants, such as DPO's reference.
    float16 needs :func:`jdml.train.dynamic_loss_scale`. Apply this rewrite before the others.

    >>> import jax.numpy as jnp
    >>> from jdml.rewrite import mixed_precision
    >>> print(mixed_precision(lambda w, x: x @ w)(jnp.array([1.001, 1.0]), jnp.ones(2)))
    2.0

    Args:
      loss_fn: Any function whose first argument holds the weights.
      dtype: ``"bfloat16"``, ``"float16"`` or ``"float8"``.
    """
    check_choice("mixed_precision", "dtype", dtype, get_args(Precision))
    return with_rewritten_jaxpr(loss_fn, functools.partial(apply_precision, precision=dtype))


def apply_precision(jaxpr: Jaxpr, is_weight: list[bool], precision: Precision) -> Jaxpr:
    """Applies :func:`mixed_precision` to a jaxpr. ``is_weight`` has one flag per input."""
    jaxpr = cast_contractions(jaxpr, is_weight, get_16_bit_dtype(precision))
    if precision != "float8":
        return jaxpr
    find_copies = functools.partial(find_copies_in_loss, is_weight=is_weight)
    jaxpr = round_copies(convert_to_float8(jaxpr, is_weight), find_copies)
    return revert_float8(jaxpr, find_mismatches(find_layers(jaxpr, is_weight), find_copies(jaxpr)))


def round_copies(
    jaxpr: Jaxpr,
    find_copies: Callable[[Jaxpr], list[Copy]],
    may_cast: Callable[[JaxprEqn], bool] = lambda _: True,
) -> Jaxpr:
    """Gives the copies of an fp8 network's layers the precision of their originals.

    Contractions that depend on them, such as attention's, get 16 bits where ``may_cast`` allows it.
    """
    jaxpr = with_distinct_contractions(jaxpr)
    results = {copy.layer.equation.outvars[0] for copy in find_copies(jaxpr)}
    if not results:
        return jaxpr
    no_weights = [False] * len(jaxpr.in_avals)
    jaxpr = cast_contractions(
        jaxpr, no_weights, "bfloat16", lambda x: x.outvars[0] in results or may_cast(x), results
    )
    return convert_copies(jaxpr, find_copies(jaxpr))


def get_16_bit_dtype(precision: Precision) -> str:
    """Returns the dtype of the matmuls that are cast, but not to fp8."""
    return "bfloat16" if precision == "float8" else precision


def cast_contractions(
    jaxpr: Jaxpr,
    is_weight: list[bool],
    dtype: str,
    may_cast: Callable[[JaxprEqn], bool] = lambda _: True,
    layer_results: Collection[Var] = (),
) -> Jaxpr:
    """Casts what :func:`plan_precision` selects to 16 bits, but only where ``may_cast`` allows."""
    # Calls of a jitted function share one body, but one call may compute angles while another
    # does not. Copying the equations gives each call distinct equation ids.
    jaxpr = rewrite_jaxpr(
        jaxpr, lambda x: [x.replace() if _is_float32_contraction(x) else x], has_custom_rules
    )
    plan = plan_precision(jaxpr, is_weight, layer_results)
    cast_ids = set(map(id, filter(may_cast, plan.to_cast)))
    return rewrite_jaxpr(
        jaxpr,
        lambda x: _cast_contraction(x, dtype) if id(x) in cast_ids else [x],
        has_custom_rules,
    )


class Float32Reason(enum.Enum):
    """The reason why a weight-dependent contraction stays in float32, as worded in the log."""

    USER_DEFINED = "for a precision or a derivative of its own"
    POSITIONS = "for angles, positions or other integer values"
    NO_CONTRACTION = "for a product without a sum"


class PrecisionPlan(NamedTuple):
    """The decisions of :func:`mixed_precision` for one jaxpr.

    Attributes:
      to_cast: The float32 contractions to compute in 16 bits.
      float32_lines: The source lines of the weight-dependent contractions that stay in float32,
        grouped by reason.
    """

    to_cast: list[JaxprEqn]
    float32_lines: dict[Float32Reason, list[str]]


def plan_precision(
    jaxpr: Jaxpr, is_weight: list[bool], layer_results: Collection[Var] = ()
) -> PrecisionPlan:
    """Decides which contractions to cast.

    ``is_weight`` has one flag per input of the jaxpr. The contractions that define
    ``layer_results`` count as dependent on weights too.
    """
    to_cast: dict[int, JaxprEqn] = {}
    float32_ids: dict[Float32Reason, set[int]] = {reason: set() for reason in Float32Reason}
    position_matmul_ids = find_precision_sensitivity(jaxpr).matmul_ids

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        """Classifies an equation. An operand has a label if and only if it depends on weights."""
        is_layer = any(result in layer_results for result in equation.outvars)
        if not (is_layer or any(operands)):
            may_have_layers = layer_results and not has_custom_rules(equation)
            return None if may_have_layers else [NO_LABELS] * len(equation.outvars)
        if has_custom_rules(equation):
            if any(map(_is_float32_contraction, walk_equations(get_bodies(equation)[0].jaxpr))):
                float32_ids[Float32Reason.USER_DEFINED].add(id(equation))
            return [NO_LABELS.union(*operands)] * len(equation.outvars)
        if get_op_kind(equation) in _CONTRACTION_KINDS and _is_float32_contraction(equation):
            if equation.params["precision"] not in (None, (jax.lax.Precision.DEFAULT,) * 2):
                float32_ids[Float32Reason.USER_DEFINED].add(id(equation))
            elif id(equation) in position_matmul_ids:
                float32_ids[Float32Reason.POSITIONS].add(id(equation))
            elif get_contraction_size(equation) == 1:
                # An outer product is no faster in 16 bits, and often computes positions × slopes.
                float32_ids[Float32Reason.NO_CONTRACTION].add(id(equation))
            else:
                to_cast[id(equation)] = equation
        return [_WEIGHTS] if is_layer else None

    propagate_labels(jaxpr, [_WEIGHTS if x else NO_LABELS for x in is_weight], rule)
    lines = {
        reason: list(dict.fromkeys(_find_source_lines(jaxpr, ids, "an unknown line")))
        for reason, ids in float32_ids.items()
        if ids
    }
    return PrecisionPlan(list(to_cast.values()), lines)


def _find_source_lines(
    jaxpr: Jaxpr, equation_ids: Collection[int], caller_line: str
) -> Iterator[str]:
    """Yields each given equation's source line, or its caller's if it is in library code."""
    for equation in jaxpr.eqns:
        if id(equation) in equation_ids:
            yield source_line(equation) or caller_line
        for body in get_bodies(equation):
            yield from _find_source_lines(
                body.jaxpr, equation_ids, source_line(equation) or caller_line
            )


def _is_float32_contraction(equation: JaxprEqn) -> bool:
    if get_op_kind(equation) not in (*_CONTRACTION_KINDS, OpKind.KERNEL):
        return False
    operands = [get_dtype(x) for x in equation.invars[:2]]
    return jnp.float32 in operands and get_dtype(equation.outvars[0]) == jnp.float32


def _cast_contraction(equation: JaxprEqn, dtype: str) -> list[JaxprEqn]:
    """Returns equations that compute the contraction in ``dtype`` and cast back to float32."""

    def contract(left: jax.Array, right: jax.Array, *group_sizes: jax.Array) -> jax.Array:
        # A 16-bit result has a 16-bit cotangent, so the backward matmuls also run in 16 bits.
        params = equation.params | {"preferred_element_type": jnp.dtype(dtype)}
        operands = left.astype(dtype), right.astype(dtype), *group_sizes
        return equation.primitive.bind(*operands, **params).astype(jnp.float32)

    return trace_replacement(contract, equation)
