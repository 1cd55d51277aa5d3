"""Finds the tensor for each array of a model, and reports all mismatches; it reads no values."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml._checks import abridged
from jdml.trainer.weights.loading.source import TensorInfo, TensorRequest, WeightSource
from jdml.trainer.weights.loading.transpose_checks import find_layout_warnings
from jdml.trainer.weights.names import NamedLeaf
from jdml.trainer.weights.translation import TensorTranslation

_NUM_SHOWN = 3
_REMEDIES = {
    "missing": "see rename=; with skip= or missing_ok=True they keep their values",
    "unused": "rename= or skip= them",
    "misshapen": "see transpose=, reshape= and skip=",
    "of another kind": "convert or skip= them",
    "named twice": "let rename= keep them apart",
}


class TensorMatch:
    """Assigns a source's tensors to a model's arrays, which are known by their leaf indices.

    Args:
      source, translation: The tensors, and how to use them.
      leaves, likes: The model's arrays, and their shapes, dtypes and shardings.
      widens_state: Whether state may take a wider kind of dtype, as it may in a step.

    Attributes:
      found: For each array, the tensors that have one of its names, each with that name.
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
        targets: Sequence[jax.ShapeDtypeStruct],
        widens_state: bool,
    ) -> None:
        self._source, self._translation, self._widens_state = source, translation, widens_state
        self._mismatches: dict[str, list[str]] = {kind: [] for kind in _REMEDIES}
        self.requests: list[tuple[int, TensorRequest]] = []
        self.matches: list[dict[str, str]] = []
        self.digests: dict[int, int] = {}
        self.skipped: list[str] = []
        offered = self._rename_source_tensors()
        translation.check_used([*(x for leaf in leaves for x in leaf.names), *offered])
        used: set[str] = set()
        for number, (leaf, like) in enumerate(zip(leaves, targets, strict=True)):
            # Of several names for one tensor, the first counts.
            found = {offered[name]: name for name in reversed(leaf.names) if name in offered}
            used |= found.keys()
            self.matches.append(found)
            if leaf.is_random:
                continue
            if translation.skips(leaf.names) or (translation.missing_ok and not found):
                self.skipped.append(leaf.name)
            elif not found:
                self._mismatches["missing"].append(leaf.name)
            else:
                for old, name in found.items():
                    self._add(number, leaf, like, old, name)
        used |= {old for name, old in offered.items() if translation.skips([name])}
        self._mismatches["unused"] = [
            _format_name(old, x) for x, old in offered.items() if old not in used
        ]
        self._raise_on_mismatches(leaves, targets)

    def get_layout_warnings(self, model: Any) -> list[str]:
        """Warnings about kernels that fit in a wrong layout; the model may hold only shapes."""
        requests = {self.matches[number][x.stored.name]: x for number, x in self.requests}
        return find_layout_warnings(requests, self._translation, model)

    def _rename_source_tensors(self) -> dict[str, str]:
        """Maps each tensor's name after ``rename`` to its name in the source."""
        offered: dict[str, str] = {}
        for old in self._source.tensors:
            name = self._translation.translate_name(old)
            if name is not None and offered.setdefault(name, old) != old:
                self._mismatches["named twice"].append(f"{name} (from {offered[name]} and {old})")
        for alias, old in self._source.aliases.items():
            if (name := self._translation.translate_name(alias)) is not None:
                offered.setdefault(name, old)
        return offered

    def _add(
        self, number: int, leaf: NamedLeaf, like: jax.ShapeDtypeStruct, old: str, name: str
    ) -> None:
        tensor = self._source.tensors[old]
        order = self._translation.get_order(name, len(tensor.shape))
        if (stored := self._translation.find_layout(old, tensor.shape, name, like.shape)) is None:
            turned = (
                ""
                if order == tuple(range(len(tensor.shape)))
                else f" before transposing by {order}"
            )
            self._mismatches["misshapen"].append(
                f"{_format_name(old, name)} is {list(tensor.shape)}{turned}, and {list(like.shape)} in "
                "the model"
            )
        elif tensor.digest is not None:
            self.digests[number] = tensor.digest
        elif (dtype := self._choose_dtype(tensor, leaf, like.dtype)) is None:
            own = "of an unknown dtype" if tensor.dtype is None else tensor.dtype
            self._mismatches["of another kind"].append(
                f"{_format_name(old, name)} is {own}, and {like.dtype} in the model"
            )
        else:
            self.requests.append((number, TensorRequest(stored, like.update(dtype=dtype))))

    def _choose_dtype(
        self, tensor: TensorInfo, leaf: NamedLeaf, model_dtype: np.dtype
    ) -> np.dtype | None:
        if tensor.dtype is None:
            return None
        if get_dtype_category(tensor.dtype) == get_dtype_category(model_dtype):
            return model_dtype
        if leaf.is_param:  # integers in place of floats are quantized, and need their scales
            return None
        if get_dtype_category(tensor.dtype) < get_dtype_category(model_dtype):
            return model_dtype
        return jax.dtypes.canonicalize_dtype(tensor.dtype) if self._widens_state else None

    def _raise_on_mismatches(
        self, leaves: Sequence[NamedLeaf], targets: Sequence[jax.ShapeDtypeStruct]
    ) -> None:
        faults = {kind: names for kind, names in self._mismatches.items() if names}
        lines = [
            f"  {len(names)} {kind} ({_REMEDIES[kind]}): {abridged(names, _NUM_SHOWN, '; ')}"
            for kind, names in faults.items()
        ]
        if faults.keys() & {"missing", "unused", "misshapen"}:
            from jdml.trainer.weights.proposal.advice import (
                format_advice,  # which imports SciPy's solvers
            )

            # A few names on one side, such as those of a new head, need no list of all others.
            counts = [len(self._mismatches[kind]) for kind in ("missing", "unused")]
            lists_sides = all(counts) or max(counts) > _NUM_SHOWN
            lines += format_advice(self._source, self._translation, leaves, targets, lists_sides)
        caller, where = self._translation.caller, self._source.description
        if lines:
            raise ValueError("\n".join([f"{caller}: {where} does not fit the model:", *lines]))
        if not self.requests:
            raise ValueError(f"{caller}: rename= or skip= leaves no weight to read from {where}.")


def get_dtype_category(dtype: np.dtype) -> int:
    """0 for booleans, 1 for integers, 2 for floats and 3 for complex numbers."""
    return sum(jnp.issubdtype(dtype, x) for x in (jnp.number, jnp.inexact, jnp.complexfloating))


def _format_name(old: str, new: str) -> str:
    return new if old == new else f"{new} (from {old})"
