"""Finds the tensor for each array of a model, and reports all mismatches; it reads no values."""

import dataclasses
import math
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml._checks import abridged, check_choice, is_int, refuse
from jdml.models.stored import Stored
from jdml.sharding.patterns import nearest
from jdml.trainer.weights.loading.source import TensorInfo, TensorRequest, WeightSource
from jdml.trainer.weights.names import NamedLeaf

Rename = Callable[[str], str | None] | Mapping[str, str]
Names = str | Callable[[str], bool]
Transpose = str | Mapping[str, Sequence[int]]

_REMEDIES = {
    "missing": "see rename=; with skip= or missing_ok=True they keep their values",
    "unused": "rename= or skip= them",
    "misshapen": "see transpose=, reshape= and skip=",
    "of another kind": "convert or skip= them",
    "named twice": "let rename= keep them apart",
}


@dataclasses.dataclass(frozen=True)
class TensorTranslation:
    """How the tensors of a source become a model's arrays; see :func:`jdml.load`."""

    rename: Rename | None
    skip: Names | None
    transpose: Transpose | None
    reshape: Names | None
    missing_ok: bool

    def __post_init__(self) -> None:
        check_choice("load", "missing_ok", self.missing_ok, (True, False))
        rename, transpose = self.rename, self.transpose
        is_table = isinstance(rename, Mapping) and all(isinstance(x, str) for x in rename.values())
        if not (rename is None or callable(rename) or is_table):
            refuse("load", "rename", rename, "a function of a name, or {pattern: replacement}")
        has_orders = isinstance(transpose, Mapping) and all(map(_is_order, transpose.values()))
        if not (isinstance(transpose, str | None) or has_orders):
            refuse("load", "transpose", transpose, "a pattern, or orders as in {'kernel': (1, 0)}")
        for option, names in (("skip", self.skip), ("reshape", self.reshape)):
            if not (isinstance(names, str | None) or callable(names)):
                refuse("load", option, names, "a pattern such as 'head|pool', or a function")
        for option in ("rename", "skip", "transpose", "reshape"):
            for pattern in self._patterns(option):
                try:
                    re.compile(pattern)
                except (re.error, TypeError) as error:
                    refuse("load", option, pattern, "a regular expression", str(error))

    def _patterns(self, option: str) -> list[str]:
        given = getattr(self, option)
        if isinstance(given, Mapping):
            return list(given)
        return [given] if isinstance(given, str) else []

    def check_used(self, names: Sequence[str]) -> None:
        """Raises ``ValueError`` if a pattern selects none of these names."""
        for option in ("skip", "transpose", "reshape"):
            for pattern in self._patterns(option):
                if not _selects(pattern, names):
                    raise ValueError(
                        f"load: {option}={pattern!r} matches no weight; {nearest(pattern, names)}, "
                        f"and a whole name is {names[0]!r}."
                    )

    def renamed(self, name: str) -> str | None:
        """The model's name for a tensor; None leaves it out."""
        if not callable(self.rename):
            for pattern, replacement in (self.rename or {}).items():
                name = re.sub(pattern, replacement, name)
            return name
        if not isinstance(new := self.rename(name), str | None):
            raise ValueError(f"load: rename({name!r}) gives {new!r}; expected a name or None.")
        return new

    def skips(self, names: Sequence[str]) -> bool:
        """Whether ``skip`` selects any of a weight's names."""
        return _selects(self.skip, names)

    def order(self, name: str, ndim: int) -> tuple[int, ...]:
        """The argument of ``np.transpose`` for the tensor with this name in the model."""
        for pattern in self._patterns("transpose"):
            if re.search(pattern, name):
                if isinstance(self.transpose, Mapping):
                    return tuple(self.transpose[pattern])
                if ndim > 1:
                    return (*range(2, ndim), 1, 0)
        return tuple(range(ndim))


class TensorMatch:
    """Assigns a source's tensors to a model's arrays, which are known by their leaf indices.

    Args:
      source, translation: The tensors, and how to use them.
      leaves, likes: The model's arrays, and their shapes, dtypes and shardings.
      widens_state: Whether state may take a wider kind of dtype, as it may in a step.

    Attributes:
      requests: What to read. A tied weight has a request for each of its names in the source.
      digests: For the frozen weights that a run does not hold, the digests that they must have.
      skipped: The names of the arrays that keep their values.

    Raises:
      ValueError: weights are missing, unused or misshapen.
    """

    def __init__(
        self,
        source: WeightSource,
        translation: TensorTranslation,
        leaves: Sequence[NamedLeaf],
        likes: Sequence[jax.ShapeDtypeStruct],
        widens_state: bool,
    ) -> None:
        self._source, self._translation, self._widens_state = source, translation, widens_state
        self._faults: dict[str, list[str]] = {kind: [] for kind in _REMEDIES}
        self.requests: list[tuple[int, TensorRequest]] = []
        self.digests: dict[int, int] = {}
        self.skipped: list[str] = []
        offered = self._offered()
        translation.check_used([*(x for leaf in leaves for x in _names(leaf)), *offered])
        used: set[str] = set()
        for number, (leaf, like) in enumerate(zip(leaves, likes, strict=True)):
            # Of several names for one tensor, the first counts.
            found = {offered[name]: name for name in reversed(_names(leaf)) if name in offered}
            used |= found.keys()
            if leaf.is_random:
                continue
            if translation.skips(_names(leaf)) or (translation.missing_ok and not found):
                self.skipped.append(leaf.name)
            elif not found:
                self._faults["missing"].append(leaf.name)
            else:
                for old, name in found.items():
                    self._add(number, leaf, like, old, name)
        used |= {old for name, old in offered.items() if translation.skips([name])}
        self._faults["unused"] = [_shown(old, x) for x, old in offered.items() if old not in used]
        self._check()

    def _offered(self) -> dict[str, str]:
        """Maps each tensor's name after ``rename`` to its name in the source."""
        offered: dict[str, str] = {}
        for old in self._source.tensors:
            name = self._translation.renamed(old)
            if name is not None and offered.setdefault(name, old) != old:
                self._faults["named twice"].append(f"{name} (from {offered[name]} and {old})")
        for alias, old in self._source.aliases.items():
            if (name := self._translation.renamed(alias)) is not None:
                offered.setdefault(name, old)
        return offered

    def _add(
        self, number: int, leaf: NamedLeaf, like: jax.ShapeDtypeStruct, old: str, name: str
    ) -> None:
        tensor = self._source.tensors[old]
        order = self._translation.order(name, len(tensor.shape))
        may_split = _selects(self._translation.reshape, [name])
        if (stored := _layout(old, tensor.shape, order, like.shape, may_split)) is None:
            turned = (
                ""
                if order == tuple(range(len(tensor.shape)))
                else f" before transposing by {order}"
            )
            self._faults["misshapen"].append(
                f"{_shown(old, name)} is {list(tensor.shape)}{turned}, and {list(like.shape)} in "
                "the model"
            )
        elif tensor.digest is not None:
            self.digests[number] = tensor.digest
        elif (dtype := self._dtype(tensor, leaf, like.dtype)) is None:
            own = "of an unknown dtype" if tensor.dtype is None else tensor.dtype
            self._faults["of another kind"].append(
                f"{_shown(old, name)} is {own}, and {like.dtype} in the model"
            )
        else:
            self.requests.append((number, TensorRequest(stored, like.update(dtype=dtype))))

    def _dtype(self, tensor: TensorInfo, leaf: NamedLeaf, own: np.dtype) -> np.dtype | None:
        if tensor.dtype is None:
            return None
        if _kind(tensor.dtype) == _kind(own):
            return own
        if leaf.is_param:  # integers in place of floats are quantized, and need their scales
            return None
        if _kind(tensor.dtype) < _kind(own):
            return own
        return jax.dtypes.canonicalize_dtype(tensor.dtype) if self._widens_state else None

    def _check(self) -> None:
        lines = [
            f"\n  {len(names)} {kind} ({_REMEDIES[kind]}): {abridged(names, 6, '; ')}"
            for kind, names in self._faults.items()
            if names
        ]
        where = self._source.where
        if lines:
            raise ValueError(f"load: {where} does not fit the model:{''.join(lines)}")
        if not self.requests:
            raise ValueError(f"load: rename= or skip= leaves no weight to read from {where}.")


def _layout(
    name: str,
    shape: tuple[int, ...],
    order: tuple[int, ...],
    wanted: tuple[int, ...],
    may_split: bool,
) -> Stored | None:
    """How to transpose a tensor and split its dims to get the wanted shape; None if it fails."""
    if len(order) != len(shape):
        return None
    if tuple(shape[dim] for dim in order) == wanted:
        return Stored(name, shape, order)
    if not may_split:
        return None
    left, parts = list(wanted), [list[int]() for _ in shape]
    for dim in order:
        while left and (math.prod(parts[dim]) < shape[dim] or left[0] == 1):
            parts[dim].append(left.pop(0))
    if left or tuple(map(math.prod, parts)) != shape:
        return None
    places = [sum(map(len, parts[:dim])) + n for dim in order for n in range(len(parts[dim]))]
    return Stored(name, tuple(map(tuple, parts)), tuple(places))


def _kind(dtype: np.dtype) -> int:
    """0 for booleans, 1 for integers, 2 for floats and 3 for complex numbers."""
    return sum(jnp.issubdtype(dtype, x) for x in (jnp.number, jnp.inexact, jnp.complexfloating))


def _is_order(x: Any) -> bool:
    return isinstance(x, Sequence) and all(map(is_int, x)) and sorted(x) == list(range(len(x)))


def _selects(selection: Names | None, names: Collection[str]) -> bool:
    if isinstance(selection, str):
        return any(re.search(selection, name) for name in names)
    return selection is not None and any(map(selection, names))


def _names(leaf: NamedLeaf) -> tuple[str, ...]:
    return leaf.name, *leaf.aliases


def _shown(old: str, new: str) -> str:
    return new if old == new else f"{new} (from {old})"
