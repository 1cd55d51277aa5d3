"""Finds the positions and angles of a traced function, whose absolute error matters.

Rounding changes a number by a share of its size, which most of a network tolerates. But bfloat16
has no integer between 2,000 and 2,008, and the sine of an angle of that size is then arbitrary.

A float counts as an angle or a position if it reaches a periodic function or becomes an integer,
and as a position if it was an integer. Names and values play no part.
"""

import math
from collections.abc import Hashable
from typing import NamedTuple

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, name_of
from jdml.tracing.walk import AnyJaxpr, Atom, get_dtype, get_shape, is_float, open_jaxpr

_MATMUL_KINDS = (OpKind.MATMUL, OpKind.CONVOLUTION, OpKind.KERNEL)
_PERIODIC = ("sin", "cos", "tan", "sinpi", "cospi", "tanpi")
_PERIODIC_IF_COMPLEX = ("exp", "exp2", "expm1", "pow")
_PRESERVE_VALUES = ("convert_element_type", "copy", "select_n", "stop_gradient")

_MAX_COORDINATES = 4
"""A matmul that sums at most so many terms combines coordinates, so its operands are positions if
its result is one. A longer sum is a layer, and the layers before it stay ordinary ones."""

_INTEGERS: Labels = frozenset({"integers"})
"""The label of floats that hold the values of integers."""


class PrecisionSensitivity(NamedTuple):
    """What must not be rounded to 16 bits.

    Attributes:
      products: The ids of the matmuls and convolutions that compute or read positions or angles.
      arguments: For each argument, whether an angle is computed from it, as from frequencies.
    """

    matmul_ids: set[int]
    arguments: list[bool]


def find_precision_sensitivity(jaxpr: AnyJaxpr) -> PrecisionSensitivity:
    """Looks into calls, loops and branches; a body that several calls share counts for all."""
    # An array's labels name the arguments and the last products from which it is computed.
    arguments = [frozenset({("argument", i)}) for i in range(len(open_jaxpr(jaxpr).invars))]
    read_by: dict[int, Labels] = {}
    of_integers: set[int] = set()
    found: set[Hashable] = set()

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        kind = get_op_kind(equation)
        if kind in CONTROL_FLOW:
            return None
        if kind is OpKind.ANNOTATION and len(operands) == len(equation.outvars):
            return operands
        pairs = zip(operands, equation.invars, strict=True)
        labels = NO_LABELS.union(*(own for own, x in pairs if _is_wide_float(x)))
        if _needs_exact_operands(equation):
            found.update(labels)
        if kind in _MATMUL_KINDS:
            read_by[id(equation)] = labels | read_by.get(id(equation), NO_LABELS)
            if labels >= _INTEGERS or any(map(_is_wide_integer, equation.invars[:2])):
                of_integers.add(id(equation))
            passed = labels if get_contraction_size(equation) <= _MAX_COORDINATES else NO_LABELS
            labels = passed | {id(equation)}
        if _produces_integer_values(equation):
            labels |= _INTEGERS
        elif (
            kind not in (OpKind.REARRANGE, OpKind.GATHER)
            and name_of(equation) not in _PRESERVE_VALUES
        ):
            labels -= _INTEGERS
        return [labels] * len(equation.outvars)

    propagate_labels(jaxpr, arguments, rule)
    of_angles = {x for x in read_by if x in found}
    sources = found.union(*(read_by[x] for x in of_angles))
    return PrecisionSensitivity(of_angles | of_integers, [x <= sources for x in arguments])


def get_contraction_size(matmul: JaxprEqn) -> float:
    """The length of each sum in a plain matmul; other products count as infinitely long."""
    if name_of(matmul) != "dot_general":
        return math.inf
    (contracted, _), _ = matmul.params["dimension_numbers"]
    return math.prod(get_shape(matmul.invars[0])[dim] for dim in contracted)


def _needs_exact_operands(equation: JaxprEqn) -> bool:
    name = name_of(equation)
    if name in _PERIODIC_IF_COMPLEX:
        return jnp.issubdtype(get_dtype(equation.outvars[0]), jnp.complexfloating)
    if name == "convert_element_type":  # as the coordinates at which an image is sampled
        return _is_wide_integer(equation.outvars[0])
    return name in _PERIODIC


def _produces_integer_values(equation: JaxprEqn) -> bool:
    name = name_of(equation)
    converts = name == "convert_element_type" and _is_wide_integer(equation.invars[0])
    return converts or name == "iota"


def _is_wide_integer(x: Atom) -> bool:
    """16 bits hold every integer of 8 bits, such as a pixel or a quantized weight."""
    return jnp.issubdtype(get_dtype(x), jnp.integer) and get_dtype(x).itemsize > 1


def _is_wide_float(x: Atom) -> bool:
    return is_float(x.aval) and get_dtype(x).itemsize > 2
