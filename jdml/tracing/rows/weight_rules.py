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

from jdml.tracing.custom_rules import passes_of
from jdml.tracing.flow import NO_LABELS, Labels, follow_equation
from jdml.tracing.interpret import interpret
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, Kind, kind_of, name_of
from jdml.tracing.rows.forms import Proof
from jdml.tracing.rows.linear import KEEP_ZEROS, linear_operands
from jdml.tracing.signature import is_key
from jdml.tracing.walk import bodies, dtype_of, is_float

WEIGHTS: Labels = frozenset({"weights"})
SAMPLES: Labels = frozenset({"samples"})


class WeightRule(NamedTuple):
    """A custom derivative that takes a weight, and is not proved to be linear."""

    call: JaxprEqn
    takes_samples: bool


def weight_rules(equation: JaxprEqn, operands: Sequence[Labels]) -> list[WeightRule]:
    """Those of an equation, at any depth; each operand has ``WEIGHTS``, ``SAMPLES``, or both."""
    reached: dict[JaxprEqn, list[list[Labels]]] = {}

    def note(call: JaxprEqn, labels: list[Labels]) -> list[Labels] | None:
        if name_of(call) not in CUSTOM_DERIVATIVES:
            return None
        reached.setdefault(call, []).append(labels)
        return [NO_LABELS.union(*labels)] * len(call.outvars)

    follow_equation(equation, list(operands), note)
    found = []
    for call, visits in reached.items():
        # Several calls may share one body. The first iteration of a loop may also see no samples.
        with_weight = [labels for labels in visits if _takes_weight(call, labels)]
        if with_weight and not _is_linear(call):
            takes_samples = all(NO_LABELS.union(*labels) >= SAMPLES for labels in with_weight)
            found.append(WeightRule(call, takes_samples))
    return found


def rules_in_parts(equation: JaxprEqn, proof: Proof) -> list[WeightRule]:
    """Those of a proved equation. The proof does not cover the ones that take no samples."""
    return weight_rules(equation, [SAMPLES if form else WEIGHTS for form in proof.operands])


def _takes_weight(call: JaxprEqn, labels: Sequence[Labels]) -> bool:
    return any(
        is_float(x.aval) and of == WEIGHTS for x, of in zip(call.invars, labels, strict=True)
    )


class _Form(enum.Enum):
    """What an array of a backward pass is, as a function of the cotangents."""

    ZERO = enum.auto()
    CONSTANT = enum.auto()
    LINEAR = enum.auto()
    OTHER = enum.auto()


def _is_linear(call: JaxprEqn) -> bool:
    if (passes := passes_of(call)) is None:
        return False
    num_cotangents = len(passes.backward.in_avals) - passes.num_residuals
    arguments = [_Form.CONSTANT] * passes.num_residuals + [_Form.LINEAR] * num_cotangents
    gradients = interpret(passes.backward, arguments, _forms_of_results, _form_of_constant)
    return set(gradients) <= {_Form.ZERO, _Form.LINEAR}


def _form_of_constant(x: Any) -> _Form:
    is_known = not isinstance(x, jax.core.Tracer) and not is_key(x)
    return _Form.ZERO if is_known and not np.any(np.asarray(x)) else _Form.CONSTANT


def _forms_of_results(equation: JaxprEqn, operands: list[_Form]) -> list[_Form]:
    if kind_of(equation) is Kind.CALL:
        return interpret(bodies(equation)[0].jaxpr, operands, _forms_of_results, _form_of_constant)
    if kind_of(equation) is Kind.ANNOTATION and len(operands) == len(equation.outvars):
        return operands
    return [_form_of_result(equation, operands)] * len(equation.outvars)


def _form_of_result(equation: JaxprEqn, operands: list[_Form]) -> _Form:
    if set(operands) <= {_Form.ZERO, _Form.CONSTANT}:
        is_zero = name_of(equation) in KEEP_ZEROS and operands == [_Form.ZERO]
        return _Form.ZERO if is_zero else _Form.CONSTANT
    linear = linear_operands(equation, [i for i, x in enumerate(operands) if x is _Form.LINEAR])
    # A constant that is added would be added once for each part.
    if _Form.OTHER in operands or not linear or any(operands[i] is _Form.CONSTANT for i in linear):
        return _Form.OTHER
    is_quantized = (
        name_of(equation) == "reduce_precision" or dtype_of(equation.outvars[0]).itemsize < 2
    )
    return _Form.OTHER if is_quantized else _Form.LINEAR
