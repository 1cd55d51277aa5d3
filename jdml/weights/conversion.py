"""Converts weights between dtypes when they are loaded or exported, and detects overflow."""

from typing import Any

import jax.numpy as jnp
import numpy as np


def convert_dtype(values: np.ndarray, dtype: np.dtype) -> tuple[np.ndarray, bool]:
    """Returns the values in ``dtype``, and whether a float overflowed or an integer changed."""
    if values.dtype == dtype:
        return values, False
    with np.errstate(over="ignore", invalid="ignore"):
        result = values.astype(dtype)
        if not jnp.issubdtype(dtype, jnp.inexact):
            return result, bool((result.astype(np.int64) != values).any())
        if not may_overflow(values.dtype, dtype):
            return result, False
        return result, bool((np.isfinite(values) & ~np.isfinite(result)).any())


def may_overflow(old: Any, new: Any) -> bool:
    """Checks whether both dtypes are floats, and ``new`` has the smaller range."""
    return _are_floats(old, new) and float(jnp.finfo(new).max) < float(jnp.finfo(old).max)


def is_lossless(old: Any, new: Any) -> bool:
    """Checks whether the dtype ``new`` can represent every value of the dtype ``old``."""
    if not _are_floats(old, new):
        return np.can_cast(old, new)
    return jnp.finfo(old).nmant <= jnp.finfo(new).nmant and not may_overflow(old, new)


def _are_floats(*dtypes: Any) -> bool:
    return all(jnp.issubdtype(dtype, jnp.floating) for dtype in dtypes)
