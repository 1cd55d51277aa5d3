"""Allocates NumPy arrays at addresses where JAX's CPU devices can use them without a copy."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

_ALIGNMENT = 64  # bytes


def aligned_empty(shape: Sequence[int], dtype: Any) -> np.ndarray:
    """Like ``np.empty``, for a dtype without objects."""
    return _allocate(np.empty, shape, dtype)


def aligned_zeros(shape: Sequence[int], dtype: Any) -> np.ndarray:
    """Like ``np.zeros``, for a dtype without objects."""
    return _allocate(np.zeros, shape, dtype)


def _allocate(make: Callable[..., np.ndarray], shape: Sequence[int], dtype: Any) -> np.ndarray:
    memory = make(math.prod(shape) * np.dtype(dtype).itemsize + _ALIGNMENT, np.uint8)
    return np.ndarray(shape, dtype, memory.data, offset=-memory.ctypes.data % _ALIGNMENT)
