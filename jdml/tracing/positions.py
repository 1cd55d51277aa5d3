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

from jdml.tracing.flow import NO_LABELS, Labels, follow
from jdml.tracing.primitives import CONTROL_FLOW, Kind, kind_of, name_of
from jdml.tracing.walk import AnyJaxpr, Atom, dtype_of, is_float, open_jaxpr, shape_of

_PRODUCTS = (Kind.MATMUL, Kind.CONVOLUTION, Kind.KERNEL)
_PERIODIC = ("sin", "cos", "tan", "sinpi", "cospi", "tanpi")
_PERIODIC_IF_COMPLEX = ("exp", "exp2", "expm1", "pow")
_KEEP_VALUES = ("convert_element_type", "copy", "select_n", "stop_gradient")

_MOST_COORDINATES = 4
"""A matmul that sums at most so many terms combines coordinates, so its operands are positions if
its result is one. A longer sum is a layer, and the layers before it stay ordinary ones."""

_INTEGERS: Labels = frozenset({"integers"})
"""The label of floats that hold the values of integers."""


class Positions(NamedTuple):
    """What must not be rounded to 16 bits.

    Attributes:
      products: The ids of the matmuls and convolutions that compute or read positions or angles.
      arguments: For each argument, whether an angle is computed from it, as from frequencies.
    """

    products: set[int]
    arguments: list[bool]


def find_positions(jaxpr: AnyJaxpr) -> Positions:
    """Looks into calls, loops and branches; a body that several calls share counts for all."""
    # An array's labels name the arguments and the last products from which it is computed.
    arguments = [frozenset({("argument", i)}) for i in range(len(open_jaxpr(jaxpr).invars))]
    read_by: dict[int, Labels] = {}
    of_integers: set[int] = set()
    found: set[Hashable] = set()

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        kind = kind_of(equation)
        if kind in CONTROL_FLOW:
            return None
        if kind is Kind.ANNOTATION and len(operands) == len(equation.outvars):
            return operands
        pairs = zip(operands, equation.invars, strict=True)
        labels = NO_LABELS.union(*(own for own, x in pairs if _is_unrounded(x)))
        if _needs_exact_operands(equation):
            found.update(labels)
        if kind in _PRODUCTS:
            read_by[id(equation)] = labels | read_by.get(id(equation), NO_LABELS)
            if labels >= _INTEGERS or any(map(_is_large_integer, equation.invars[:2])):
                of_integers.add(id(equation))
            passed = labels if num_terms(equation) <= _MOST_COORDINATES else NO_LABELS
            labels = passed | {id(equation)}
        if _makes_floats_of_integers(equation):
            labels |= _INTEGERS
        elif kind not in (Kind.REARRANGE, Kind.GATHER) and name_of(equation) not in _KEEP_VALUES:
            labels -= _INTEGERS
        return [labels] * len(equation.outvars)

    follow(jaxpr, arguments, rule)
    of_angles = {x for x in read_by if x in found}
    sources = found.union(*(read_by[x] for x in of_angles))
    return Positions(of_angles | of_integers, [x <= sources for x in arguments])


def num_terms(product: JaxprEqn) -> float:
    """The length of each sum in a plain matmul; other products count as infinitely long."""
    if name_of(product) != "dot_general":
        return math.inf
    (contracted, _), _ = product.params["dimension_numbers"]
    return math.prod(shape_of(product.invars[0])[dim] for dim in contracted)


def _needs_exact_operands(equation: JaxprEqn) -> bool:
    name = name_of(equation)
    if name in _PERIODIC_IF_COMPLEX:
        return jnp.issubdtype(dtype_of(equation.outvars[0]), jnp.complexfloating)
    if name == "convert_element_type":  # as the coordinates at which an image is sampled
        return _is_large_integer(equation.outvars[0])
    return name in _PERIODIC


def _makes_floats_of_integers(equation: JaxprEqn) -> bool:
    name = name_of(equation)
    converts = name == "convert_element_type" and _is_large_integer(equation.invars[0])
    return converts or name == "iota"


def _is_large_integer(x: Atom) -> bool:
    """16 bits hold every integer of 8 bits, such as a pixel or a quantized weight."""
    return jnp.issubdtype(dtype_of(x), jnp.integer) and dtype_of(x).itemsize > 1


def _is_unrounded(x: Atom) -> bool:
    return is_float(x.aval) and dtype_of(x).itemsize > 2
