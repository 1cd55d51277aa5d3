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

from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.walk import is_float

_PURE_KINDS = (
    OpKind.ELEMENTWISE,
    OpKind.REARRANGE,
    OpKind.REDUCTION,
    OpKind.ALONG_DIM,
    OpKind.GATHER,
    OpKind.SCATTER,
)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class SymbolicArray:
    """Result number ``index`` of an ``equation`` on ``operands``, a ``value``, or an unknown array.

    Attributes:
      is_constant: Whether it depends on no unknown array.
      has_gradient: Whether a gradient may flow through it to the weights.
      depth: The number of calls and loops around the innermost unknown array in it.
    """

    aval: Any
    value: Any = None
    equation: JaxprEqn | None = None
    operands: Sequence["SymbolicArray"] = ()
    index: int = 0
    is_constant: bool = False
    has_gradient: bool = False
    depth: int = 0


def make_opaque_array(aval: Any, depth: int, is_data: bool = False) -> SymbolicArray | None:
    """An array that may have any values; None for a key, a token or a ``jax.Ref``."""
    if not _is_numeric_array(aval):
        return None
    return SymbolicArray(aval, has_gradient=is_float(aval) and not is_data, depth=depth)


class SymbolicArrayFactory:
    """Creates the formulas of one program."""

    def __init__(self) -> None:
        self._interned: dict[Hashable, SymbolicArray] = {}

    def from_constant(self, value: Any, aval: Any) -> SymbolicArray | None:
        """The constant for a literal or an array that the program closed over, unless traced."""
        if isinstance(value, jax.core.Tracer) or not _is_numeric_array(aval):
            return None
        value = value if aval.shape else np.asarray(value, aval.dtype)
        key = id(value) if aval.shape else (aval, value.tobytes())
        return self._interned.setdefault(key, SymbolicArray(aval, value, is_constant=True))

    def from_equation(self, equation: JaxprEqn, operands: Sequence[Any]) -> list[SymbolicArray]:
        """The results of an equation that may be repeated elsewhere; none for any other."""
        kind, types = get_op_kind(equation), [x.aval for x in equation.outvars]
        is_annotation = kind is OpKind.ANNOTATION and len(operands) == len(types)
        is_pure = kind in _PURE_KINDS or is_annotation or name_of(equation) == "iota"
        if not is_pure or None in operands or not all(map(_is_numeric_array, types)):
            return []
        key = (equation.primitive, *equation.params.items(), *operands)

        def result(index: int, aval: Any) -> SymbolicArray:
            return SymbolicArray(
                aval,
                equation=equation,
                operands=operands,
                index=index,
                is_constant=all(x.is_constant for x in operands),
                has_gradient=is_float(aval) and any(x.has_gradient for x in operands),
                depth=max((x.depth for x in operands), default=0),
            )

        return [self._interned.setdefault((key, i), result(i, x)) for i, x in enumerate(types)]


def _is_numeric_array(aval: Any) -> bool:
    is_array = isinstance(aval, jax.core.ShapedArray)
    return is_array and not jnp.issubdtype(aval.dtype, jax.dtypes.extended)
