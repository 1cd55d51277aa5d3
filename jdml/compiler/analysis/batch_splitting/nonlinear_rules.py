"""Finds custom derivative rules that need the full gradient of a weight.

Each micro-batch contributes only a partial sum to a weight's gradient. A backward rule can be
applied to each partial sum separately only if it is linear in the cotangents::

    def backward(residuals, g): return (-g,)                   # linear
    def backward(residuals, g): return (jnp.clip(g, -1, 1),)   # nonlinear: reported

Pipelining and chunking use this analysis to keep such rules out of their loops. A rule counts as
nonlinear if it cannot be traced, or if it applies an unknown primitive to a cotangent.
"""

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.batch_splitting.forms import EquationSplit
from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_through_equation
from jdml.tracing.interpret import interpret
from jdml.tracing.linearity import ZERO_PRESERVING_PRIMITIVES, find_linear_operands
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import get_bodies, get_dtype, is_float

FROM_WEIGHTS: Labels = frozenset({"weights"})
FROM_BATCH: Labels = frozenset({"samples"})


class NonlinearRule(NamedTuple):
    """A custom derivative that takes a weight and is not known to be linear.

    Attributes:
      call: The ``custom_jvp_call`` or ``custom_vjp_call`` equation.
      depends_on_batch: Whether the call also takes an operand that depends on the batch.
    """

    call: JaxprEqn
    depends_on_batch: bool


def find_nonlinear_rules(equation: JaxprEqn, operands: Sequence[Labels]) -> list[NonlinearRule]:
    """Returns the nonlinear rules in an equation, including those in nested jaxprs.

    ``operands`` labels each operand with ``FROM_WEIGHTS``, ``FROM_BATCH``, both or neither.
    """
    # For each custom derivative call, the labels of its operands at each visit.
    visits_by_call: dict[JaxprEqn, list[list[Labels]]] = {}

    def record_visit(call: JaxprEqn, labels: list[Labels]) -> list[Labels] | None:
        if get_primitive_name(call) not in CUSTOM_DERIVATIVES:
            return None
        visits_by_call.setdefault(call, []).append(labels)
        return [NO_LABELS.union(*labels)] * len(call.outvars)

    propagate_through_equation(equation, list(operands), record_visit)
    rules = []
    for call, visits in visits_by_call.items():
        # A call can be visited with different labels: several callers may share one body, and the
        # first iteration of a loop may not depend on the batch yet.
        with_weight = [labels for labels in visits if _takes_weight(call, labels)]
        if with_weight and not is_linear_rule(call):
            takes_batch = all(
                NO_LABELS.union(*labels).issuperset(FROM_BATCH) for labels in with_weight
            )
            rules.append(NonlinearRule(call, takes_batch))
    return rules


def find_nonlinear_rules_in_split(equation: JaxprEqn, split: EquationSplit) -> list[NonlinearRule]:
    """Returns the nonlinear rules in a split equation, treating unsplit operands as weights.

    Splitting only validates the rules that depend on the batch. The caller must handle the rest.
    """
    return find_nonlinear_rules(
        equation, [FROM_BATCH if form else FROM_WEIGHTS for form in split.operands]
    )


def _takes_weight(call: JaxprEqn, labels: Sequence[Labels]) -> bool:
    """Checks whether a floating-point operand depends on the weights but not on the batch."""
    return any(
        is_float(x.aval) and label == FROM_WEIGHTS
        for x, label in zip(call.invars, labels, strict=True)
    )


class _Linearity(enum.Enum):
    """The dependence of an array in a backward pass on the cotangents."""

    ZERO = enum.auto()
    CONSTANT = enum.auto()
    LINEAR = enum.auto()
    OTHER = enum.auto()


def is_linear_rule(call: JaxprEqn) -> bool:
    """Checks whether the backward pass of a custom derivative is linear in the cotangents."""
    if (derivative := trace_custom_derivative(call)) is None:
        return False
    num_cotangents = len(derivative.backward.in_avals) - derivative.num_residuals
    residuals = [_Linearity.CONSTANT] * derivative.num_residuals
    cotangents = [_Linearity.LINEAR] * num_cotangents
    arguments = residuals + cotangents
    gradients = interpret(derivative.backward, arguments, _classify_equation, _classify_constant)
    return set(gradients) <= {_Linearity.ZERO, _Linearity.LINEAR}


def _classify_constant(x: Any) -> _Linearity:
    is_known = not isinstance(x, jax.core.Tracer) and not is_prng_key(x)
    return _Linearity.ZERO if is_known and not np.any(np.asarray(x)) else _Linearity.CONSTANT


def _classify_equation(equation: JaxprEqn, operands: list[_Linearity]) -> list[_Linearity]:
    if get_op_kind(equation) is OpKind.CALL:
        return interpret(
            get_bodies(equation)[0].jaxpr, operands, _classify_equation, _classify_constant
        )
    if get_op_kind(equation) is OpKind.ANNOTATION and len(operands) == len(equation.outvars):
        return operands
    return [_classify_simple_equation(equation, operands)] * len(equation.outvars)


def _classify_simple_equation(equation: JaxprEqn, operands: list[_Linearity]) -> _Linearity:
    if set(operands) <= {_Linearity.ZERO, _Linearity.CONSTANT}:
        preserves_zero = get_primitive_name(equation) in ZERO_PRESERVING_PRIMITIVES
        is_zero = preserves_zero and operands == [_Linearity.ZERO]
        return _Linearity.ZERO if is_zero else _Linearity.CONSTANT
    linear_positions = find_linear_operands(
        equation, [i for i, x in enumerate(operands) if x is _Linearity.LINEAR]
    )
    # Adding a nonzero constant is not linear: it would be added once per micro-batch.
    if (
        _Linearity.OTHER in operands
        or not linear_positions
        or any(operands[i] is _Linearity.CONSTANT for i in linear_positions)
    ):
        return _Linearity.OTHER
    is_quantized = (
        get_primitive_name(equation) == "reduce_precision"
        or get_dtype(equation.outvars[0]).itemsize < 2
    )
    return _Linearity.OTHER if is_quantized else _Linearity.LINEAR
