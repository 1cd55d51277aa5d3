"""Partially evaluates index arrays at trace time.

To split ``logits[arange(n), labels]`` into micro-batches, the gather rule must know that example i
only reads row i. JAX combines both indices into one array, so constants are folded element by
element, with NaN for unknown values::

    [[0, nan], [1, nan], [2, nan], ...]

The NumPy rules are those of ``jdml.tracing.constant_folding``. Arrays stay broadcast views
wherever possible, so indices that are computed from the batch cost no time, whatever their size.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.constant_folding import (
    SHAPE_CHANGES,
    UnknownValuesError,
    fold,
    get_folded_name,
    undo_broadcast,
)
from jdml.tracing.walk import Atom, get_dtype, get_shape

_MOVES = (*SHAPE_CHANGES, "concatenate", "iota")
_ARITHMETIC = ("add", "convert_element_type", "copy", "lt", "select_n", "stop_gradient")
"""The primitives with which ``jax.numpy`` builds indices. The results of all others are unknown."""


class IndexEvaluator:
    """A lazy NumPy evaluator for the primitives with which ``jax.numpy`` builds indices.

    Args:
      equations: The equations of one jaxpr.
      constants: The values of the jaxpr's constants.
      arguments: For some of the jaxpr's arguments, a function that evaluates the argument.
    """

    def __init__(
        self,
        equations: Sequence[JaxprEqn],
        constants: Mapping[Var, Any],
        arguments: Mapping[Var, Callable[[], np.ndarray]] | None = None,
    ) -> None:
        self._producers = {x: equation for equation in equations for x in equation.outvars}
        self._constants, self._arguments = constants, arguments or {}
        self._cache: dict[Var, np.ndarray] = {}

    def evaluate(self, atom: Atom) -> np.ndarray:
        """Returns an integer or boolean array as float64, with NaN for unknown elements."""
        dtype, shape = get_dtype(atom), get_shape(atom)
        if not (jnp.issubdtype(dtype, jnp.integer) or dtype == np.bool_):
            return np.broadcast_to(np.nan, shape)
        if isinstance(atom, Literal):
            return np.asarray(atom.val, np.float64)
        if atom not in self._cache:
            x = undo_broadcast(np.asarray(self._compute(atom), np.float64))
            # Values that may be inexact in float64 count as unknown.
            self._cache[atom] = np.broadcast_to(np.where(abs(x) <= 2**52, x, np.nan), shape)
        return self._cache[atom]

    def _compute(self, variable: Var) -> Any:
        """Returns a value that broadcasts to the variable's shape."""
        if variable in self._arguments:
            return self._arguments[variable]()
        if (equation := self._producers.get(variable)) is None:
            value = self._constants.get(variable, np.nan)
            return np.nan if isinstance(value, jax.core.Tracer) else value
        operands = (undo_broadcast(self.evaluate(x)) for x in equation.invars)
        if (name := get_folded_name(equation)) in _MOVES:
            return fold(equation, operands)
        return _fold_known_elements(equation, list(operands)) if name in _ARITHMETIC else np.nan


def _fold_known_elements(equation: JaxprEqn, operands: Sequence[np.ndarray]) -> Any:
    """Applies an elementwise equation. The result is NaN wherever an operand is."""
    is_unknown = functools.reduce(np.logical_or, map(np.isnan, operands))
    if is_unknown.all():
        return np.nan
    dtypes = map(get_dtype, equation.invars)
    known = (np.nan_to_num(x).astype(dtype) for x, dtype in zip(operands, dtypes, strict=True))
    try:
        return np.where(is_unknown, np.nan, fold(equation, known).astype(np.float64))
    except UnknownValuesError:
        return np.nan
