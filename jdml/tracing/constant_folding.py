"""Applies primitives to NumPy arrays at trace time, with XLA's results but without compiling.

The analyses of indices and of masks share these rules. Operands and results are *compact*: a dim
along which an array is only broadcast may have size 1, so that it costs neither time nor memory.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
from jax.extend.core import JaxprEqn

from jdml.tracing.dim_links import get_aligned_dims
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_dtype, get_shape


class UnknownValuesError(Exception):
    """Raised if an expression has an operation or a leaf whose values are not known."""


def _remainder(x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """Computes ``jax.lax.rem`` of integers, which has the sign of ``x``."""
    if x.dtype.kind not in "iu" or not np.all(y > 0):
        raise UnknownValuesError
    return np.fmod(x, y)


def _select(which: np.ndarray, *cases: np.ndarray) -> np.ndarray:
    if which.dtype == bool:
        return np.where(which, cases[-1], cases[0])
    if np.any((which < 0) | (which >= len(cases))):
        raise UnknownValuesError
    return np.choose(which, cases)


ELEMENTWISE_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "add": np.add, "sub": np.subtract, "mul": np.multiply, "neg": np.negative, "sign": np.sign,
    "div": lambda x, y: (x - _remainder(x, y)) // y, "rem": _remainder,
    "min": np.minimum, "max": np.maximum,
    "clamp": lambda low, x, high: np.minimum(np.maximum(x, low), high),
    "and": np.bitwise_and, "or": np.bitwise_or, "xor": np.bitwise_xor, "not": np.invert,
    "shift_right_arithmetic": np.right_shift,
    "eq": np.equal, "ne": np.not_equal, "lt": np.less, "le": np.less_equal,
    "gt": np.greater, "ge": np.greater_equal,
    "convert_element_type": np.asarray, "copy": np.asarray, "stop_gradient": np.asarray,
    "select_n": _select,
}  # fmt: skip
"""NumPy's version of each elementwise primitive. Its result must be cast to the right dtype."""

SHAPE_CHANGES = ("broadcast_in_dim", "reshape", "squeeze", "transpose")
"""The primitives that :func:`change_shape` applies."""


def get_folded_name(equation: JaxprEqn) -> str:
    """Returns the primitive's name; an annotation, such as a constraint, counts as ``"copy"``."""
    is_copy = get_op_kind(equation) is OpKind.ANNOTATION and len(equation.invars) == 1
    return "copy" if is_copy else get_primitive_name(equation)


def fold(equation: JaxprEqn, operands: Iterable[np.ndarray]) -> np.ndarray:
    """Returns an equation's compact result, or raises ``UnknownValuesError``.

    ``operands`` may be lazy: it is only read for a supported primitive.
    """
    name, result = get_folded_name(equation), equation.outvars[0]
    if name in ELEMENTWISE_FUNCTIONS:
        with np.errstate(all="ignore"):  # Integers wrap around, as in XLA.
            values = ELEMENTWISE_FUNCTIONS[name](*operands)
            return np.asarray(values).astype(get_dtype(result), copy=False)
    if name in SHAPE_CHANGES:
        (operand,) = operands
        return change_shape(equation, operand, np.broadcast_to)
    if name == "concatenate":
        return _concatenate(equation, list(operands))
    if name == "iota":
        dim, shape = equation.params["dimension"], get_shape(result)
        positions = np.arange(shape[dim]).astype(get_dtype(result))
        return positions.reshape(resize_dim([1] * len(shape), dim, shape[dim]))
    raise UnknownValuesError


def change_shape(equation: JaxprEqn, x: Any, broadcast_to: Callable[..., Any]) -> Any:
    """Applies one of ``SHAPE_CHANGES`` to a compact NumPy or JAX array.

    The array may also be a slice along a dim that is neither split nor merged.
    """
    old_shape, new_shape = get_shape(equation.invars[0]), get_shape(equation.outvars[0])
    if 0 in new_shape:
        return broadcast_to(np.zeros((), x.dtype), new_shape)
    kept = get_aligned_dims(equation)
    others = [dim for dim in range(x.ndim) if dim not in kept.values()]
    sizes = {new: x.shape[old] for new, old in kept.items()}
    if all(x.shape[dim] == 1 for dim in others):
        x = x.transpose([*kept.values(), *others])
        return x.reshape([sizes.get(dim, 1) for dim in range(len(new_shape))])
    # A reshape splits or merges dims along which the array varies, so they need their full sizes.
    x = broadcast_to(x, [old_shape[i] if i in others else size for i, size in enumerate(x.shape)])
    x = x.transpose(equation.params["dimensions"] or tuple(range(x.ndim)))
    return x.reshape([sizes.get(dim, size) for dim, size in enumerate(new_shape)])


def undo_broadcast(x: np.ndarray) -> np.ndarray:
    """Returns a view with size 1 in each dim along which ``x`` is broadcast."""
    return x[(*(slice(None if stride else 1) for stride in x.strides), ...)]


def _concatenate(equation: JaxprEqn, parts: Sequence[np.ndarray]) -> np.ndarray:
    dim = equation.params["dimension"]
    sizes = np.broadcast_shapes(*(resize_dim(x.shape, dim, 1) for x in parts))
    shapes = (resize_dim(sizes, dim, get_shape(x)[dim]) for x in equation.invars)
    return np.concatenate(list(map(np.broadcast_to, parts, shapes)), dim)


def resize_dim(shape: Sequence[int], dim: int, size: int) -> tuple[int, ...]:
    return (*shape[:dim], size, *shape[dim + 1 :])
