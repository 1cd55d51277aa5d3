"""Matches the tensors of a weight source to the arrays of a model, without reading any values.

Loading and exporting both use ``TensorMatch`` to apply the user's ``rename``, ``skip``,
``transpose`` and other options. All mismatches are reported in one error, which also proposes
arguments that would fix them. In this module, ``old`` is a tensor's name in the source, and
``name`` is its name after renaming.
"""

import dataclasses
import functools
import math
from collections.abc import Collection, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jdml._checks import abridged
from jdml.weight_files.tensor_layout import Stored
from jdml.weights.grouping import remove_numbers
from jdml.weights.loading.assembling import Assembler
from jdml.weights.loading.quantization import find_quantization
from jdml.weights.loading.source import AssemblyRequest, TensorInfo, TensorRequest, WeightSource
from jdml.weights.loading.transpose_checks import check_square_kernels, needs_flip
from jdml.weights.names import NamedLeaf
from jdml.weights.proposal.advice import format_advice
from jdml.weights.translation import TensorTranslation, selects

_NUM_SHOWN = 3
_REMEDIES = {
    "missing": "see rename=, stack=, split=; with skip= or missing_ok=True they keep their values",
    "unused": "rename= or skip= them",
    "misshapen": "see transpose=, reshape=, grow= and skip=",
    "of another kind": "convert or skip= them",
    "named twice": "let rename= keep them apart",
}


class TensorMatch:
    """An assignment of a source's tensors to a model's arrays, which are identified by leaf index.

    Args:
      source, translation: The tensors, and the user's options for their names and layouts.
      leaves, targets: The names of the model's arrays, and their shapes, dtypes and shardings.
      widens_state: Whether non-parameter state may be promoted to the source's dtype, such as from
        int to float, as can happen in a training step.
      abstract: The indices of the arrays without values. Only such random streams are loaded.
      unflipped: The kernels of the ``ConvTranspose`` layers without ``transpose_kernel=True``.

    Attributes:
      matches: For each leaf, ``{name in the source: name in the model}`` of its tensors.
      requests: ``(leaf index, request)`` for each tensor to read. A tied weight has a request for
        each of its names in the source.
      whole: For each leaf, those entries of ``matches`` that fill the whole array.
      assembler: Knows the arrays that stack, join or cut tensors.
      digests: The expected digest, by leaf index, of each frozen weight that a checkpoint omits.
      grown: The shape of the part that is loaded, by leaf index, of each array that has grown.
      left_out: The subtrees of the source's training state that are not read.
      skipped: The names of the arrays that keep their values.
      quantization: Which of the source's weights are dequantized.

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
        abstract: Collection[int] = (),
        unflipped: Collection[str] = (),
    ) -> None:
        self._source, self._translation, self._widens_state = source, translation, widens_state
        self._mismatches: dict[str, list[str]] = {kind: [] for kind in _REMEDIES}
        self.requests: list[tuple[int, TensorRequest | AssemblyRequest]] = []
        self._layouts: dict[str, Stored] = {}  # by the names that transpose= has seen
        self.matches: list[dict[str, str]] = []
        self.whole: list[dict[str, str]] = []
        self.digests: dict[int, int] = {}
        self.skipped: list[str] = []
        self.grown: dict[int, tuple[int, ...]] = {}
        self.quantization = find_quantization(source, translation, leaves, targets)
        source.scales = self.quantization.scales
        model_names = [name for leaf in leaves for name in leaf.names]
        source_names = self._rename_source_tensors(set(model_names))
        absorbed_names = filter(None, map(translation.translate_name, self.quantization.absorbed))
        translation.check_used([*model_names, *source_names, *absorbed_names])
        shapes = {n: x.shape for leaf, x in zip(leaves, targets, strict=True) for n in leaf.names}
        self._shapes = shapes
        self.assembler = Assembler(source.tensors, source_names, shapes, translation)
        self.assembler.check_numbers_follow(list(source_names))
        if translation.stack and (duplicates := self._mismatches["named twice"]):
            # Otherwise the error would name only the layers that are missing as a result.
            raise ValueError(
                f"{translation.caller}: two tensors are named {duplicates[0]}; "
                f"{_REMEDIES['named twice']}."
            )
        used: set[str] = set()
        for index, (leaf, target) in enumerate(zip(leaves, targets, strict=True)):
            # If several of the leaf's names refer to the same tensor, the first name wins.
            matches = {
                source_names[name]: name for name in reversed(leaf.names) if name in source_names
            }
            self.whole.append(dict(matches))
            assembled = [name for name in leaf.names if name in self.assembler]
            for name in assembled:
                matches |= {piece.old: name for piece in self.assembler.list_pieces(name)}
            used |= matches.keys()
            self.matches.append(matches)
            if leaf.is_random and not (matches and index in abstract):
                continue
            if translation.skips(leaf.names) or (translation.missing_ok and not matches):
                self.skipped.append(leaf.name)
            elif not matches:
                self._mismatches["missing"].append(leaf.name)
            else:
                for old, name in self.whole[index].items():
                    self._add(index, leaf, target, old, name)
                for name in assembled:
                    self._add_assembled(index, leaf, target, name)
        used |= {old for name, old in source_names.items() if translation.skips([name])}
        self.left_out = sorted({x for old, x in source.training_state.items() if old not in used})
        used |= source.training_state.keys()
        self._mismatches["unused"] = [
            _format_name(old, x) for x, old in source_names.items() if old not in used
        ]
        # These come first, because the remedy for a wrong shape could hide them.
        self._check_flips(unflipped)
        check_square_kernels(self._layouts, translation)
        self._raise_on_mismatches(leaves, targets)
        self.assembler.check_splits_apply()

    def _check_flips(self, unflipped: Collection[str]) -> None:
        stack = self._translation.stack
        layouts = {remove_numbers(stack, name).name: x for name, x in self._layouts.items()}
        layouts |= self._layouts
        tensors = {tensor.shape for tensor in self._source.tensors.values()}
        names = sorted((self._shapes.keys() & unflipped) - set(self.skipped))
        if wrong := [x for x in names if needs_flip(self._shapes[x], layouts.get(x), tensors)]:
            raise ValueError(
                f"{self._translation.caller}: PyTorch's layout needs transpose_kernel=True in the "
                f"ConvTranspose of {abridged(wrong, 3)}. If you flip the windows yourself, pass "
                "the model's arrays instead: nnx.state(model), or Linen's variables."
            )

    def _rename_source_tensors(self, model_names: set[str]) -> dict[str, str]:
        """Maps each tensor's name after ``rename`` to its name in the source."""
        source_names: dict[str, str] = {}
        optional = self._source.training_state
        absorbed = self.quantization.absorbed
        tensors = (old for old in self._source.tensors if old not in absorbed)
        for old in sorted(tensors, key=lambda x: x in optional):
            name = self._translation.translate_name(old)
            if name is None or source_names.setdefault(name, old) == old:
                continue
            # A collision is harmless if the tensor is not read, as for `step` and `model/step`.
            if name in model_names or old not in optional:
                self._mismatches["named twice"].append(
                    f"{name} (from {source_names[name]} and {old})"
                )
        for alias, old in self._source.aliases.items():
            if (name := self._translation.translate_name(alias)) is not None:
                source_names.setdefault(name, old)
        return source_names

    def _add(
        self, number: int, leaf: NamedLeaf, like: jax.ShapeDtypeStruct, old: str, name: str
    ) -> None:
        """Records a request, an expected digest or a mismatch for the leaf at index ``number``."""
        tensor = self._source.tensors[old]
        order = self._translation.get_order(name, len(tensor.shape))
        if part := self._translation.find_grown_part(tensor.shape, (name, *leaf.names), like.shape):
            self.grown[number] = part
        stored = self._translation.find_layout(old, tensor.shape, name, part or like.shape)
        if stored is None:
            transpose_note = (
                ""
                if order == tuple(range(len(tensor.shape)))
                else f" before transposing by {order}"
            )
            is_smaller = math.prod(like.shape) < math.prod(tensor.shape)
            would_shrink = is_smaller and selects(self._translation.grow, leaf.names)
            self._mismatches["misshapen"].append(
                f"{_format_name(old, name)} is {list(tensor.shape)}{transpose_note}, and "
                f"{list(like.shape)} in the model"
                + (" (grow= cannot shrink it: cut it, and pass a dict)" if would_shrink else "")
            )
        elif tensor.digest is not None:
            if part:
                raise ValueError(
                    f"load: {name} cannot grow, because {self._source.description} does not hold "
                    "this frozen weight. Load it with grow= from the weights with which that run "
                    "was started, and skip= it here."
                )
            self.digests[number] = tensor.digest
        elif (dtype := self._choose_dtype(tensor, leaf, like.dtype)) is None:
            self._add_other_kind(old, name, like.dtype)
        else:
            self._layouts[name] = stored
            target = like if dtype == like.dtype else like.update(dtype=dtype)
            self.requests.append((number, TensorRequest(stored, target)))

    def _add_assembled(
        self, number: int, leaf: NamedLeaf, like: jax.ShapeDtypeStruct, name: str
    ) -> None:
        """Like :meth:`_add`, for an array that stacks, joins or cuts tensors."""
        assembly = self.assembler.assemble(name)
        if isinstance(assembly, str):
            would_grow = selects(self._translation.grow, leaf.names)
            note = " (a stacked or fused array cannot grow)" if would_grow else ""
            self._mismatches["misshapen"].append(assembly + note)
            return
        dtypes = set()
        for old in assembly.tensor_names:
            dtype = self._choose_dtype(self._source.tensors[old], leaf, like.dtype)
            if dtype is None:
                self._add_other_kind(old, name, like.dtype)
                return
            dtypes.add(dtype)
        target = like.update(dtype=np.result_type(*dtypes))
        # Square tensors can be joined in either order of their dims, so their own shape counts.
        shapes = {self._source.tensors[old].shape for old in assembly.tensor_names}
        is_joined = assembly.fusion is not None and assembly.part is None
        dims = shapes.pop() if is_joined and len(shapes) == 1 else assembly.stored.dims
        self._layouts[assembly.stored.name] = dataclasses.replace(assembly.stored, dims=dims)
        self.requests.append((number, AssemblyRequest(assembly, target)))

    def _add_other_kind(self, old: str, name: str, model_dtype: np.dtype) -> None:
        dtype = self._source.tensors[old].dtype
        source_dtype = "of an unknown dtype" if dtype is None else dtype
        self._mismatches["of another kind"].append(
            f"{_format_name(old, name)} is {source_dtype}, and {model_dtype} in the model"
        )

    def _choose_dtype(
        self, tensor: TensorInfo, leaf: NamedLeaf, model_dtype: np.dtype
    ) -> np.dtype | None:
        """Returns the dtype in which to load a tensor, or None if it cannot be converted."""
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
        mismatches = {kind: names for kind, names in self._mismatches.items() if names}
        lines = [
            f"  {len(names)} {kind} ({_REMEDIES[kind]}): {abridged(names, _NUM_SHOWN, '; ')}"
            for kind, names in mismatches.items()
        ]
        if mismatches and self.quantization.unsupported:
            self._refuse_format(lines, leaves, targets)
        is_named_twice = "named twice" in mismatches  # then one tensor hides the other
        if mismatches.keys() & {"missing", "unused", "misshapen"} and not is_named_twice:
            lines += format_advice(
                self._source, self._translation, leaves, targets, self.quantization
            )
        caller, where = self._translation.caller, self._source.description
        if lines:
            raise ValueError("\n".join([f"{caller}: {where} does not fit the model:", *lines]))
        if not self.requests:
            raise ValueError(f"{caller}: rename= or skip= leaves no weight to read from {where}.")

    def _refuse_format(
        self, lines: list[str], leaves: Sequence[NamedLeaf], targets: Sequence[jax.ShapeDtypeStruct]
    ) -> None:
        """Raises the error for weights that cannot be dequantized, without a proposal."""
        translation, quantization = self._translation, self.quantization
        refusal = (
            f"{translation.caller}: {self._source.description} is quantized with "
            f"{quantization.format_name} ({abridged(quantization.unsupported, 2)}), but jdml "
            "dequantizes only FP8 weights with scales. Use the unquantized model, or dequantize it "
            "with its library and save it again."
        )
        # The mismatches matter to a user who skips the format's tensors, or has arrays for them.
        names = map(translation.translate_name, quantization.unsupported)
        are_skipped = all(name is not None and translation.skips([name]) for name in names)
        params = (x for leaf, x in zip(leaves, targets, strict=True) if leaf.is_param)
        has_codes = any(x.dtype.itemsize == 1 or get_dtype_category(x.dtype) == 1 for x in params)
        raise ValueError("\n".join([refusal, *lines]) if are_skipped or has_codes else refusal)


@functools.cache
def get_dtype_category(dtype: np.dtype) -> int:
    """Returns 0 for booleans, 1 for integers, 2 for floats and 3 for complex numbers."""
    return sum(jnp.issubdtype(dtype, x) for x in (jnp.number, jnp.inexact, jnp.complexfloating))


def _format_name(old: str, new: str) -> str:
    return new if old == new else f"{new} (from {old})"
