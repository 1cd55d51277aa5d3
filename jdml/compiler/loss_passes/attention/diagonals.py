"""Proves that a constant array has one value on each diagonal, as a Toeplitz matrix does.

Causal and sliding-window masks depend only on the distance between query and key. Once that is
proved, the first and the last column of a square mask determine all of it.

The proof finds the *slope* of each array in the expression graph: the amount by which an element
grows when its row and its column both advance by one::

    rows, columns, columns + 512     # slope 1
    rows - columns                   # slope 0, like any elementwise function of it
    rows < columns + 512             # slope 0, because both sides have the same slope

These rules hold for exact integers only, so bounds on the values must rule out overflow and
rounding. If no rule applies, the proof fails, and the caller has to read every column.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.attention.constant_chunks import find_operand_dims
from jdml.tracing.constant_folding import SHAPE_CHANGES
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name

_COPIES = (*SHAPE_CHANGES, "copy", "dynamic_slice", "slice", "stop_gradient", "tile")
"""The primitives whose elements all come from their first operand."""


class _Ramp(NamedTuple):
    """The values ``clip(x, floor, ceiling)``, where ``x`` has one slope on all diagonals.

    ``x`` consists of integers from ``low`` to ``high``. The only exception is ``_FLAT``. If the
    limits differ between elements, ``floor`` is the highest one and ``ceiling`` the lowest.
    """

    slope: float
    low: float
    high: float
    floor: float = -math.inf
    ceiling: float = math.inf

    @property
    def is_clipped(self) -> bool:
        return (self.floor, self.ceiling) != (-math.inf, math.inf)


_FLAT = _Ramp(0, -math.inf, math.inf)
"""Arbitrary values that do not change along a diagonal."""


def has_constant_diagonals(
    constant: SymbolicArray, dims: Sequence[int], evaluate: Callable[[SymbolicArray], np.ndarray]
) -> bool:
    """Checks whether advancing all ``dims`` by one provably leaves each element unchanged.

    ``evaluate`` returns an array's value, in which broadcast dims may have size 1. It is called
    only for arrays that span at most one of the dims.
    """

    @functools.cache
    def find_ramp(array: SymbolicArray, *dims: int) -> _Ramp | None:
        ramp = apply_rule(array, dims)
        # A computed offset, such as ``window // 2``, needs bounds before it is added to positions.
        lacks_bounds = ramp == _FLAT and not dims and array.aval.dtype.kind in "iu"
        if lacks_bounds or (ramp is None and len(dims) < 2):
            return _measure_ramp(evaluate(array), dims)
        return ramp

    def apply_rule(array: SymbolicArray, dims: Sequence[int]) -> _Ramp | None:
        if (equation := array.equation) is None:
            return None
        name, kind, dtype = get_primitive_name(equation), get_op_kind(equation), array.aval.dtype
        if name == "iota":
            dim = equation.params["dimension"]
            return _cast(_Ramp(int(dim in dims), 0, array.aval.shape[dim] - 1), dtype)
        sources = [x for dim in dims if (x := find_operand_dims(array, dim)) is not None]
        if len(sources) < len(dims):
            return None

        def of_operand(i: int) -> _Ramp | None:
            operand_dims = (x[i] for x in sources)
            return find_ramp(array.operands[i], *(dim for dim in operand_dims if dim is not None))

        # A row that is sliced from a matrix is measured, because the matrix may be huge.
        if name in ("slice", "dynamic_slice") and len(dims) < 2:
            return None
        if kind is OpKind.ANNOTATION or name in _COPIES:
            return of_operand(array.index)
        if kind is not OpKind.ELEMENTWISE and name != "concatenate":
            return None
        operands = [x for x in map(of_operand, range(len(array.operands))) if x is not None]
        return _combine(name, operands, dtype) if len(operands) == len(array.operands) else None

    result = find_ramp(constant, *dims)
    return result is not None and result.slope == 0


def _combine(name: str, operands: Sequence[_Ramp], dtype: Any) -> _Ramp | None:
    """Returns the ramp of an elementwise operation or a concatenation, or None if it is unknown."""
    is_flat = all(x.slope == 0 for x in operands)
    if _FLAT in operands:
        return _FLAT if is_flat else None
    if name in ("eq", "ne", "lt", "le", "gt", "ge"):
        return _FLAT if is_flat or _compares_distance(name, *operands) else None
    if (exact := _compute_exactly(name, operands, dtype)) is not None:
        return _cast(exact, dtype)
    if name in ("min", "max") and not is_flat:
        limit, x = sorted(operands, key=lambda x: abs(x.slope))
        if limit.slope == 0 and name == "max":
            return x._replace(floor=max(x.floor, limit.high))
        if limit.slope == 0:
            return x._replace(ceiling=min(x.ceiling, limit.low))
    return _FLAT if is_flat else None


def _compute_exactly(name: str, operands: Sequence[_Ramp], dtype: Any) -> _Ramp | None:
    """Returns the result of a linear operation before any overflow or rounding, or else None."""
    x, y = operands[0], operands[-1]
    if x.is_clipped or y.is_clipped:
        return None
    if name == "convert_element_type":
        return x
    if name == "add":
        return _Ramp(x.slope + y.slope, x.low + y.low, x.high + y.high)
    if name == "sub":
        return _Ramp(x.slope - y.slope, x.low - y.high, x.high - y.low)
    if dtype.kind not in "iu":  # The other operations could produce -0.0, which is no integer.
        return None
    if name == "neg":
        return _Ramp(-x.slope, -x.high, -x.low)
    factor, x = sorted((x, y), key=lambda x: x.high - x.low)
    if name == "mul" and factor.low == factor.high:
        return _Ramp(x.slope * factor.low, *sorted((x.low * factor.low, x.high * factor.low)))
    return None


def _compares_distance(name: str, x: _Ramp, y: _Ramp) -> bool:
    """Checks whether a comparison has the same result along each diagonal."""
    if x.slope != y.slope or (x.is_clipped and y.is_clipped):
        return False
    if name in ("eq", "ne"):
        return not (x.is_clipped or y.is_clipped)
    if name in ("le", "gt"):
        x, y = y, x
    # The test is now x >= y or its negation. Clipping must not affect it, as in
    # ``columns >= maximum(rows - window, 0)``.
    return x.floor < y.low and x.ceiling >= y.high and x.low >= y.floor and x.high < y.ceiling


def _cast(ramp: _Ramp, dtype: Any) -> _Ramp | None:
    """Returns what is known about exact integers after they are stored in ``dtype``."""
    if jnp.issubdtype(dtype, jnp.integer):
        is_exact = jnp.iinfo(dtype).min <= ramp.low and ramp.high <= jnp.iinfo(dtype).max
    elif jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize > 1:
        is_exact = max(-ramp.low, ramp.high) <= 2 ** (jnp.finfo(dtype).nmant + 1)
    else:
        is_exact = False
    if is_exact:
        return ramp
    return _FLAT if ramp.slope == 0 else None  # Equal numbers overflow or round equally.


def _measure_ramp(x: np.ndarray, dims: Sequence[int]) -> _Ramp | None:
    """Returns the ramp of concrete values that span at most one of the dims, or None."""
    x = np.moveaxis(x, dims[0], 0) if dims else x[None]
    with np.errstate(all="ignore"):
        integers = x.real.astype(np.int32).astype(np.int64)
        # Comparing bytes also tells -0.0 from 0.
        are_integers = integers.astype(x.dtype).tobytes() == x.tobytes() and (integers == x).all()
    if not are_integers or not x.size:
        return _FLAT if x[1:].tobytes() == x[:-1].tobytes() else None
    steps = np.diff(integers, axis=0)
    slope = int(steps.flat[0]) if steps.size else 0
    ramp = _Ramp(slope, int(np.min(integers)), int(np.max(integers)))
    return _cast(ramp, x.dtype) if (steps == slope).all() else None
