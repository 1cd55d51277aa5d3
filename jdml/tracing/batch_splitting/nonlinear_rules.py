"""Finds the custom derivatives that need a weight's whole gradient, such as one that clips it.

Each part of a batch gives only a term of that gradient. A rule may get these terms one by one only
if it is linear.
"""

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from jdml.tracing.batch_splitting.forms import EquationSplit
from jdml.tracing.batch_splitting.linear import ZERO_PRESERVING_PRIMITIVES, find_linear_operands
from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_through_equation
from jdml.tracing.interpret import interpret
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, OpKind, get_op_kind, name_of
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import get_bodies, get_dtype, is_float

FROM_WEIGHTS: Labels = frozenset({"weights"})
FROM_BATCH: Labels = frozenset({"samples"})


class NonlinearRule(NamedTuple):
    """A custom derivative that takes a weight, and is not proved to be linear."""

    call: JaxprEqn
    depends_on_batch: bool


def find_nonlinear_rules(equation: JaxprEqn, operands: Sequence[Labels]) -> list[NonlinearRule]:
    """Those of an equation, at any depth; each operand has ``WEIGHTS``, ``SAMPLES``, or both."""
    reached: dict[JaxprEqn, list[list[Labels]]] = {}

    def note(call: JaxprEqn, labels: list[Labels]) -> list[Labels] | None:
        if name_of(call) not in CUSTOM_DERIVATIVES:
            return None
        reached.setdefault(call, []).append(labels)
        return [NO_LABELS.union(*labels)] * len(call.outvars)

    propagate_through_equation(equation, list(operands), note)
    found = []
    for call, visits in reached.items():
        # Several calls may share one body. The first iteration of a loop may also see no samples.
        with_weight = [labels for labels in visits if _takes_weight(call, labels)]
        if with_weight and not _is_linear(call):
            takes_samples = all(NO_LABELS.union(*labels) >= FROM_BATCH for labels in with_weight)
            found.append(NonlinearRule(call, takes_samples))
    return found


def find_nonlinear_rules_in_split(equation: JaxprEqn, split: EquationSplit) -> list[NonlinearRule]:
    """Those of a proved equation. The proof does not cover the ones that take no samples."""
    return find_nonlinear_rules(
        equation, [FROM_BATCH if form else FROM_WEIGHTS for form in split.operands]
    )


def _takes_weight(call: JaxprEqn, labels: Sequence[Labels]) -> bool:
    return any(
        is_float(x.aval) and of == FROM_WEIGHTS for x, of in zip(call.invars, labels, strict=True)
    )


class _Linearity(enum.Enum):
    """What an array of a backward pass is, as a function of the cotangents."""

    ZERO = enum.auto()
    CONSTANT = enum.auto()
    LINEAR = enum.auto()
    OTHER = enum.auto()


def _is_linear(call: JaxprEqn) -> bool:
    if (passes := trace_custom_derivative(call)) is None:
        return False
    num_cotangents = len(passes.backward.in_avals) - passes.num_residuals
    arguments = [_Linearity.CONSTANT] * passes.num_residuals + [_Linearity.LINEAR] * num_cotangents
    gradients = interpret(passes.backward, arguments, _classify_equation, _classify_constant)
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
        is_zero = name_of(equation) in ZERO_PRESERVING_PRIMITIVES and operands == [_Linearity.ZERO]
        return _Linearity.ZERO if is_zero else _Linearity.CONSTANT
    linear = find_linear_operands(
        equation, [i for i, x in enumerate(operands) if x is _Linearity.LINEAR]
    )
    # A constant that is added would be added once for each part.
    if (
        _Linearity.OTHER in operands
        or not linear
        or any(operands[i] is _Linearity.CONSTANT for i in linear)
    ):
        return _Linearity.OTHER
    is_quantized = (
        name_of(equation) == "reduce_precision" or get_dtype(equation.outvars[0]).itemsize < 2
    )
    return _Linearity.OTHER if is_quantized else _Linearity.LINEAR
