"""Converts a data loader's output, such as PyTorch tensors and lists, to pytrees of arrays."""

import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.runtime.aligned_arrays import aligned_empty
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.paths import path_str
from jdml.train.running.wide_integers import IntegersBeyond32Bits, hide_wide_integers


def copy_buffers(batch: PyTree) -> PyTree:
    """Copies the batch's NumPy arrays, because a loader may overwrite them for its next batch.

    JAX transfers host arrays asynchronously, and on CPU it may keep using their memory.
    """
    return jax.tree.map(lambda x: _aligned_copy(x) if isinstance(x, np.ndarray) else x, batch)


def _aligned_copy(x: np.ndarray) -> np.ndarray:
    if x.dtype.hasobject:  # raw memory cannot hold references
        return np.array(x)
    copy = aligned_empty(x.shape, x.dtype)
    copy[...] = x
    return copy


def _warn_of_unused_entry(message: str) -> None:
    warn(message, NoEffectWarning)


def as_arrays(batch: Any, log: Callable[[str], object] = _warn_of_unused_entry) -> PyTree:
    """Returns the batch with PyTorch tensors and lists of numbers converted to arrays.

    Text cannot be passed to a jitted step. A text column is dropped from a dict and replaced by
    None in a tuple, and ``log`` receives a message about it. Integers beyond 32 bits become
    :class:`IntegersBeyond32Bits`.
    """
    leaves, structure = jax.tree.flatten(batch)
    if all(map(_needs_no_conversion, leaves)):
        return hide_wide_integers(jax.tree.unflatten(structure, leaves))

    def should_keep(path: Any, x: Any) -> bool:
        if not is_text(x):
            return True
        if not path:
            raise ValueError("the batch is text; convert it to numbers, such as tokens.")
        log(f"the batch's entry {path_str(path)!r} holds text, and is left out")
        return False

    def convert_leaf(path: Any, x: Any) -> Any:
        if _needs_no_conversion(x):
            return x
        if not should_keep(path, x):
            return None
        # A DataFrame of numbers is a matrix; one with text is a dict of its columns.
        if isinstance(x, Mapping) or (is_table(x) and any(is_text(x[key]) for key in x)):
            entries = ((key, (*path, jax.tree_util.DictKey(key))) for key in x)
            return {
                key: convert_tree(key_path, x[key])
                for key, key_path in entries
                if should_keep(key_path, x[key])
            }
        if hasattr(x, "detach"):
            x = x.detach().cpu()
            # PyTorch does not convert bfloat16 to NumPy.
            x = x.float().numpy().astype(jnp.bfloat16) if "bfloat" in str(x.dtype) else x.numpy()
        name = f"the batch's entry {path_str(path)!r}"
        try:
            array = np.asarray(x)
        except ValueError:
            raise ValueError(f"{name} has rows of different lengths; pad them.") from None
        if array.dtype.kind in "OSU":
            raise ValueError(f"{name} holds objects; remove it, or convert it to numbers.")
        return array

    def convert_tree(root: Any, tree: Any) -> PyTree:
        # Mappings that are not pytrees, such as transformers' BatchEncoding, are leaves anyway.
        return jax.tree.map_with_path(
            lambda path, x: convert_leaf((*root, *path), x),
            tree,
            is_leaf=lambda x: type(x) is dict or _is_column(x) or is_text(x),
        )

    return hide_wide_integers(convert_tree((), batch))


def _needs_no_conversion(x: Any) -> bool:
    if type(x) is np.ndarray:
        return x.dtype.kind in "bfiu"
    return isinstance(x, jax.Array)


def _is_column(x: Any) -> bool:
    """Returns whether ``x`` is a (nested) list of numbers, unlike ``[inputs, labels]``."""
    if not (isinstance(x, list) and x):
        return False
    return _is_column(x[0]) or (isinstance(x[0], int | float | np.generic) and not is_text(x[0]))


def is_table(x: Any) -> bool:
    """Returns whether ``x`` is a mapping or a pandas DataFrame."""
    return isinstance(x, Mapping) or (hasattr(x, "columns") and hasattr(x, "iloc"))


def is_text(x: Any) -> bool:
    """Returns whether ``x`` is a string, or a sequence of only strings and missing values."""
    if isinstance(x, IntegersBeyond32Bits):
        return False
    if (kind := getattr(getattr(x, "dtype", None), "kind", None)) is not None:
        if kind != "O":
            return kind in "SUT"
        # pandas has several markers for a missing value, and a short batch may have only these.
        values = np.asarray(x, object).ravel()
        return any(map(is_text, values)) or all(map(_is_missing, values))
    if isinstance(x, list | tuple):
        present = (y for y in x if not _is_missing(y))
        return is_text(next(present, None)) and all(map(is_text, present))
    return isinstance(x, str | bytes)


def _is_missing(x: Any) -> bool:
    return x is None or (isinstance(x, list) and not x) or (isinstance(x, float) and math.isnan(x))
