"""How the arrays of a traced program are computed, across the boundaries of calls and loops.

Equal formulas are one object, so the masks of all layers are checked once.
"""

import dataclasses
from collections.abc import Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.walk import is_float

_PURE = (Kind.ELEMENTWISE, Kind.REARRANGE, Kind.REDUCTION, Kind.ALONG, Kind.GATHER, Kind.SCATTER)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Formula:
    """Result number ``index`` of an ``equation`` on ``operands``, a ``value``, or an unknown array.

    Attributes:
      is_constant: Whether it depends on no unknown array.
      has_gradient: Whether a gradient may flow through it to the weights.
      depth: The number of calls and loops around the innermost unknown array in it.
    """

    aval: Any
    value: Any = None
    equation: JaxprEqn | None = None
    operands: Sequence["Formula"] = ()
    index: int = 0
    is_constant: bool = False
    has_gradient: bool = False
    depth: int = 0


def unknown(aval: Any, depth: int, is_data: bool = False) -> Formula | None:
    """An array that may have any values; None for a key, a token or a ``jax.Ref``."""
    if not _holds_numbers(aval):
        return None
    return Formula(aval, has_gradient=is_float(aval) and not is_data, depth=depth)


class Formulas:
    """Creates the formulas of one program."""

    def __init__(self) -> None:
        self._known: dict[Hashable, Formula] = {}

    def of_value(self, value: Any, aval: Any) -> Formula | None:
        """The constant for a literal or an array that the program closed over, unless traced."""
        if isinstance(value, jax.core.Tracer) or not _holds_numbers(aval):
            return None
        value = value if aval.shape else np.asarray(value, aval.dtype)
        key = id(value) if aval.shape else (aval, value.tobytes())
        return self._known.setdefault(key, Formula(aval, value, is_constant=True))

    def of_results(self, equation: JaxprEqn, operands: Sequence[Any]) -> list[Formula]:
        """The results of an equation that may be repeated elsewhere; none for any other."""
        kind, types = kind_of(equation), [x.aval for x in equation.outvars]
        is_annotation = kind is Kind.ANNOTATION and len(operands) == len(types)
        is_pure = kind in _PURE or is_annotation or name_of(equation) == "iota"
        if not is_pure or None in operands or not all(map(_holds_numbers, types)):
            return []
        key = (equation.primitive, *equation.params.items(), *operands)

        def result(index: int, aval: Any) -> Formula:
            return Formula(
                aval,
                equation=equation,
                operands=operands,
                index=index,
                is_constant=all(x.is_constant for x in operands),
                has_gradient=is_float(aval) and any(x.has_gradient for x in operands),
                depth=max((x.depth for x in operands), default=0),
            )

        return [self._known.setdefault((key, i), result(i, x)) for i, x in enumerate(types)]


def _holds_numbers(aval: Any) -> bool:
    is_array = isinstance(aval, jax.core.ShapedArray)
    return is_array and not jnp.issubdtype(aval.dtype, jax.dtypes.extended)
