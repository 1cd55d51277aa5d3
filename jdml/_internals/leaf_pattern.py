"""Compares the types and shardings of many arrays, without running Python code for each."""

import itertools
import operator
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

_get_type = operator.attrgetter("aval")
_get_sharding = operator.attrgetter("_sharding")


class LeafPattern:
    """The class, the JAX type and the sharding of each of these leaves. It holds no arrays."""

    def __init__(self, leaves: Sequence[Any]) -> None:
        from jax._src.array import ArrayImpl

        self._is_deleted = ArrayImpl.is_deleted
        self._classes = list(map(type, leaves))
        self._is_array = [type(leaf) is ArrayImpl for leaf in leaves]
        arrays = list(itertools.compress(leaves, self._is_array))
        self._types = list(map(_get_type, arrays))
        self._shardings = list(map(_get_sharding, arrays))
        # These are PRNG keys, NumPy arrays and numbers.
        self._others = {}
        for index, leaf in enumerate(leaves):
            if not self._is_array[index]:
                self._others[index] = _describe(leaf)

    def matches(self, leaves: Sequence[Any]) -> bool:
        """Checks that these leaves have the pattern, and that none has been deleted."""
        if list(map(type, leaves)) != self._classes:
            return False
        for index, expected in self._others.items():
            if _describe(leaves[index]) != expected:
                return False
        arrays = list(itertools.compress(leaves, self._is_array))
        if list(map(_get_type, arrays)) != self._types:
            return False
        if list(map(_get_sharding, arrays)) != self._shardings:
            return False
        return not any(map(self._is_deleted, arrays))


def _describe(leaf: Any) -> tuple[Any, ...]:
    if type(leaf) is np.ndarray or isinstance(leaf, np.generic):  # `typeof` is much slower.
        return leaf.shape, jax.dtypes.canonicalize_dtype(leaf.dtype)
    if isinstance(leaf, jax.Array):
        return jax.typeof(leaf), leaf.sharding, leaf.is_deleted()
    return jax.typeof(leaf), getattr(leaf, "sharding", None)
