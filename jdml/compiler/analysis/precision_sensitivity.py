"""Finds the matmuls and arguments that mixed precision must not round to 16 bits.

Rounding causes a relative error, which most of a network tolerates. For positions and angles,
however, the absolute error matters: bfloat16 has no value between 2,000 and 2,008, so the sine of
such an angle is arbitrary. In a rotary embedding, for example::

    angles = positions[:, None] @ frequencies[None]   # This matmul and its inputs are sensitive.
    q = (x @ w) * jnp.cos(angles)                     # This matmul is not.

A float is sensitive if it flows into a periodic function, is converted to an integer, or was
converted from an integer. Only the dataflow is used, never names or values. An unknown primitive is
treated like ordinary arithmetic on its operands.
"""

import math
from collections.abc import Hashable
from typing import NamedTuple

import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import Atom, get_dtype, get_shape, is_float

_MATMUL_KINDS = (OpKind.MATMUL, OpKind.CONVOLUTION, OpKind.KERNEL)
_PERIODIC = ("sin", "cos", "tan", "sinpi", "cospi", "tanpi")
_PERIODIC_IF_COMPLEX = ("exp", "exp2", "expm1", "pow")
_PRESERVE_VALUES = ("convert_element_type", "copy", "select_n", "stop_gradient")

_MAX_COORDINATES = 4
"""The largest contraction size of a matmul that counts as a coordinate transform.

If the result of such a matmul is sensitive, so is the computation of its operands. A larger matmul
is a layer, and sensitivity does not spread to the layers before it.
"""

_INTEGERS: Labels = frozenset({"integers"})
"""The label of floats that hold integer values."""


class PrecisionSensitivity(NamedTuple):
    """The matmuls and arguments of a jaxpr that must not be rounded to 16 bits.

    Attributes:
      matmul_ids: ``id(equation)`` of each matmul or convolution that computes or reads positions or
        angles.
      arguments: For each argument, whether angles or integer positions are computed from it.
    """

    matmul_ids: set[int]
    arguments: list[bool]


def find_precision_sensitivity(jaxpr: Jaxpr) -> PrecisionSensitivity:
    """Finds the sensitive matmuls and arguments, including matmuls in calls, loops and branches.

    If several calls share a body, a matmul that is sensitive in one call is sensitive in all.
    """
    # Each array has a set of labels: ("argument", i) for the arguments and id(equation) for the
    # most recent matmuls that it depends on, plus "integers" if it holds integer values. `<=` and
    # `>=` below are subset tests.
    arguments = [frozenset({("argument", i)}) for i in range(len(jaxpr.invars))]
    matmul_inputs: dict[int, Labels] = {}  # Maps id(matmul) to the labels of its operands.
    integer_matmuls: set[int] = set()  # The ids of matmuls that read integer values.
    sensitive: set[Hashable] = set()  # The labels that reach an operand that must be exact.

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        kind = get_op_kind(equation)
        if kind in CONTROL_FLOW:
            return None  # propagate_labels then visits the bodies
        if kind is OpKind.ANNOTATION and len(operands) == len(equation.outvars):
            return operands
        pairs = zip(operands, equation.invars, strict=True)
        labels = NO_LABELS.union(*(operand for operand, x in pairs if _is_wide_float(x)))
        if _needs_exact_operands(equation):
            sensitive.update(labels)
        if kind in _MATMUL_KINDS:
            matmul_inputs[id(equation)] = labels | matmul_inputs.get(id(equation), NO_LABELS)
            if labels >= _INTEGERS or any(map(_is_wide_integer, equation.invars[:2])):
                integer_matmuls.add(id(equation))
            inherited = labels if get_contraction_size(equation) <= _MAX_COORDINATES else NO_LABELS
            labels = inherited | {id(equation)}
        if _produces_integer_values(equation):
            labels |= _INTEGERS
        elif (
            kind not in (OpKind.REARRANGE, OpKind.GATHER)
            and get_primitive_name(equation) not in _PRESERVE_VALUES
        ):
            labels -= _INTEGERS
        return [labels] * len(equation.outvars)

    propagate_labels(jaxpr, arguments, rule)
    angle_matmuls = {x for x in matmul_inputs if x in sensitive}
    # The operands of a sensitive matmul are sensitive too, although it has replaced their labels.
    sources = sensitive.union(*(matmul_inputs[x] for x in angle_matmuls))
    return PrecisionSensitivity(angle_matmuls | integer_matmuls, [x <= sources for x in arguments])


def get_contraction_size(matmul: JaxprEqn) -> float:
    """Returns the contraction size of a ``dot_general``, or infinity for any other primitive."""
    if get_primitive_name(matmul) != "dot_general":
        return math.inf
    (contracted, _), _ = matmul.params["dimension_numbers"]
    return math.prod(get_shape(matmul.invars[0])[dim] for dim in contracted)


def _needs_exact_operands(equation: JaxprEqn) -> bool:
    """Checks whether the equation is a periodic function or a conversion to a wide integer."""
    name = get_primitive_name(equation)
    if name in _PERIODIC_IF_COMPLEX:
        return jnp.issubdtype(get_dtype(equation.outvars[0]), jnp.complexfloating)
    if name == "convert_element_type":  # For example, the coordinates for sampling an image.
        return _is_wide_integer(equation.outvars[0])
    return name in _PERIODIC


def _produces_integer_values(equation: JaxprEqn) -> bool:
    name = get_primitive_name(equation)
    converts = name == "convert_element_type" and _is_wide_integer(equation.invars[0])
    return converts or name == "iota"


def _is_wide_integer(x: Atom) -> bool:
    """Checks whether ``x`` is an integer of more than 8 bits.

    A 16-bit float represents 8-bit integers, such as pixels or quantized weights, exactly.
    """
    return jnp.issubdtype(get_dtype(x), jnp.integer) and get_dtype(x).itemsize > 1


def _is_wide_float(x: Atom) -> bool:
    return is_float(x.aval) and get_dtype(x).itemsize > 2
