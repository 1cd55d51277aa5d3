"""Converts a model's arrays back to the names, layouts and dtypes of a pretrained checkpoint.

This implements ``export(like=source)``, the inverse of loading that source. Below, a *tensor* is an
entry of the source or of the exported file, and an *array* is a leaf of the model.

| the weight is | the export has |
|---|---|
| in the model and in the source | the model's values, even if loading skipped it |
| only in the source, as a copy of such a weight | the model's values, because the two are tied |
| only in the source | the source's values |
| only in the model | the model's values and dtype, under the name that ``new_names`` gives |

A tensor whose values overflow the source's dtype keeps that of the model. All floats do if the
source's dtype would round too much of the training away; see ``weight_files.rounding``.
If the model has dequantized FP8 weights, the export has no scales, and no FP8 weight that needs
one. Quantizing again would round most of the training away.
"""

import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import jax
import numpy as np

from jdml._checks import abridged
from jdml.runtime.messages import run_on_rank0
from jdml.weight_files.rounding import describe_excessive_rounding
from jdml.weight_files.write_arrays import Tensor, block_bounds, storable
from jdml.weights.assembly import Piece
from jdml.weights.conversion import is_lossless
from jdml.weights.exporting.dtypes import convert_floats, find_overflowing, list_float_dtypes
from jdml.weights.exporting.inversion import find_known_tensors, find_new_tensors
from jdml.weights.exporting.model_tensors import ModelTensor, compare_with_source
from jdml.weights.exporting.options import ExportOptions
from jdml.weights.exporting.tied import OUTPUT_HEAD, find_copies, find_tied_tables, read_range
from jdml.weights.loading.files import SliceableSource
from jdml.weights.loading.matching import TensorMatch
from jdml.weights.loading.quantization import Quantization
from jdml.weights.names import NamedLeaf
from jdml.weights.translation import apply_rename, check_used, selects

_QUANTIZATION_METADATA = "_quantization_metadata"  # ComfyUI's key
_FLAX_ENDING = re.compile(r"\b(kernel|embedding|scale)$")  # PyTorch calls these "weight"


class SourceFormatExport:
    """The contents of an export in a source's format. Every process must make the same calls.

    The constructor decides where each tensor comes from. It adds the arrays that match the source,
    then the new arrays, applies ``drop``, and adds the copies of tied weights. The remaining
    tensors are copied from the source.

    Args:
      source, match, leaves: The source, the assignment of its tensors to leaves, and these leaves.
      arrays: The model's arrays by name; a leaf without one is left out.
      unmerged: The same before adapters were merged.
      options: The arguments of the export.

    Attributes:
      tensors: The tensors of the file, whose values are fetched lazily during writing.
      float_dtypes: The dtypes of their floats, first the one in which readers should load them.
      is_dequantized: Whether the source has scales that the export does not.

    Raises:
      ValueError: two weights would get one name, a tensor cannot be written, or the source's
        readers would ignore a parameter.
    """

    def __init__(
        self,
        source: SliceableSource,
        match: TensorMatch,
        leaves: Sequence[NamedLeaf],
        arrays: Mapping[str, jax.Array],
        unmerged: Mapping[str, jax.Array],
        options: ExportOptions,
    ) -> None:
        self._source, self._options = source, options
        self._from_model: dict[str, ModelTensor] = {}  # by exported name
        self._untied: list[str] = []  # aliases in the source that become separate tensors
        present = {n: leaf for n, leaf in enumerate(leaves) if leaf.name in arrays}
        matched = {old for n in present for old in match.matches[n]}
        absorbed = self._choose_scales(match.quantization, matched)
        self.is_dequantized = bool(absorbed)
        known = find_known_tensors(source, match, present, arrays, options.translation)
        # Handle arrays that match a tensor's primary name before arrays that match an alias.
        for piece in sorted(
            known, key=lambda x: options.translation.translate_name(x.old) != x.name
        ):
            self._add_known(piece, known[piece])
        self._replaced = self._find_entries(self._from_model, match.skipped)
        new_arrays = {x.name: arrays[x.name] for n, x in present.items() if not match.matches[n]}
        self._new: dict[str, str] = {}  # exported name → the name that new_names has seen
        self._add_new(find_new_tensors(new_arrays, match.assembler.numbers, options.translation))
        self._params = {name for leaf in leaves if leaf.is_param for name in leaf.names}

        names = list(dict.fromkeys([*source.tensors, *self._from_model]))
        check_used("export", "drop", options.drop, names)
        # All exported names. ``get_messages`` describes _replaced, _new and _copied.
        self._names = [x for x in names if x not in absorbed and not selects(options.drop, [x])]
        self._copied = [name for name in self._names if name not in self._from_model]
        if unknown := [name for name in self._copied if source.tensors[name].dtype is None]:
            raise ValueError(
                f"export: jdml cannot copy {abridged(unknown, 3)} from {source.description}, "
                "because the dtype is unknown; leave that out with drop=."
            )
        self._tied: dict[str, str] = {}  # a copy in the source → the tensor whose values it gets
        self._maybe_tied: list[str] = []
        self._add_tied_copies()
        self._check_all_read()
        self._rounding_message: str | None = None
        loaded_dtypes = {name: unmerged[x.name].dtype for x in present.values() for name in x.names}
        self._choose_dtypes(*self._compare_with_source(loaded_dtypes), match.quantization)

    def _choose_scales(self, quantization: Quantization, matched: Collection[str]) -> set[str]:
        """Dequantizes all FP8 weights, or none; returns the tensors to leave out."""
        if not any(name in quantization.scales for name in matched):
            self._source.scales = {}
            return set()
        if kept := [*(x for x in quantization.kept if x in matched), *quantization.unsupported]:
            raise ValueError(
                f"export: the model has dequantized some weights of {self._source.description}, "
                f"but not {abridged(kept, 3)}, and no configuration describes such a mixture. "
                "Dequantize all or none, or leave out like=."
            )
        self._source.scales = {**quantization.scales, **quantization.kept}
        return quantization.absorbed | {scale.name for scale in quantization.kept.values()}

    def _add_tied_copies(self) -> None:
        """Gives the model's values to the source's further copies of its weights."""
        tensors = self._source.tensors
        loaded = [x for x in self._from_model if x in tensors and x not in self._new]
        copies = run_on_rank0(lambda: find_copies(self._source, loaded, self._copied))
        matrices = {name for name in loaded if len(tensors[name].shape) > 1}
        # A copy of most of the model may as well be a teacher or a moving average.
        num_repeated = len(matrices.intersection(names[0] for names in copies.values()))
        is_second_model = num_repeated > max(1, len(matrices) // 2)
        for name, originals in copies.items():
            first, *others = (self._from_model[x] for x in originals)
            if is_second_model or not all(map(first.equals, others)):
                self._maybe_tied.append(name)
                continue
            self._from_model[name] = first
            self._tied[name] = originals[0]
            self._copied.remove(name)

    def _get_written(self) -> dict[str, ModelTensor]:
        """Returns the exported tensors whose values come from the model."""
        return {name: self._from_model[name] for name in self._names if name in self._from_model}

    def find_tensors(self, model_names: Collection[str]) -> list[str]:
        """Returns the exported names of these arrays of the model."""
        return self._find_entries(self._get_written(), model_names)

    def _find_entries(self, names: Iterable[str], model_names: Collection[str]) -> list[str]:
        return [
            name
            for name in names
            if any(layer.name in model_names for layer in self._from_model[name].layers)
        ]

    def _get_model_name(self, name: str) -> str:
        return self._from_model[name].name

    def _add_known(self, piece: Piece, entry: ModelTensor) -> None:
        """Adds the model's values for a tensor of the source."""
        old, translation = piece.old, self._options.translation
        if old in self._from_model:  # the source ties two weights that the model keeps apart
            if self._from_model[old].equals(entry):
                return
            aliases = self._source.aliases
            old = next(
                alias for alias in aliases if translation.translate_name(alias) == piece.name
            )
            self._untied.append(old)
        self._from_model[old] = entry

    def _add_new(self, entries: Mapping[str, ModelTensor]) -> None:
        """Adds the arrays that the source lacks. They may replace tensors that the model lacks."""
        new_names = self._options.new_names
        names = {name: apply_rename("export", new_names, name) for name in entries}
        if (unused := self._options.find_unused_new_name(names)) is not None:
            raise ValueError(
                f"export: new_names={unused} changes no name. It sees the weights that the source "
                f"lacks, which are: {abridged(names, 6) or 'none'}."
            )
        for name, new in names.items():
            if new in self._from_model:
                raise ValueError(
                    f"export: both {self._new.get(new, self._get_model_name(new))} and {name} "
                    f"would be written as {new}; give {name} another name with new_names=."
                )
            if new is not None:
                self._from_model[new] = entries[name]
                self._new[new] = name

    def _choose_dtypes(
        self, unchanged: list[str], trained_dtype: np.dtype | None, quantization: Quantization
    ) -> None:
        """Sets ``tensors`` and ``float_dtypes``. A quantization's scales keep their dtype."""
        scales = {x.name for x in (*quantization.scales.values(), *quantization.kept.values())}
        scales.update(self._copied if quantization.unsupported else ())
        written = {name: x for name, x in self._get_written().items() if name not in unchanged}
        exact, tensors = {}, {}  # in the dtypes in which the values come, and in those to write
        for name in self._names:
            if entry := written.get(name):
                exact[name] = Tensor(entry.shape, entry.model_dtype, entry.blocks)
                tensors[name] = exact[name]._replace(dtype=storable(name, entry.dtype))
            else:
                exact[name] = tensors[name] = self._copy(name)
        floats = {x: exact[x] for x in tensors if _is_float(tensors[x].dtype) and x not in scales}
        converted = {}
        if self._options.dtype is not None:
            converted = convert_floats(floats, self._options.dtype)
        elif trained_dtype is not None:
            fitting = {name: x for name, x in floats.items() if is_lossless(x.dtype, trained_dtype)}
            converted = convert_floats(fitting, trained_dtype)
        rounded = [name for name, x in written.items() if x.is_rounded and name not in converted]
        self._widened = find_overflowing({name: tensors[name] for name in rounded})
        self.tensors = tensors | converted | {name: exact[name] for name in self._widened}
        self.float_dtypes = list_float_dtypes(self.tensors[name] for name in floats)
        if any(tensors[name].dtype == np.float16 for name in self._widened):
            self.float_dtypes.insert(0, "float32")  # or readers would convert them to float16 again

    def _compare_with_source(
        self, loaded_dtypes: Mapping[str, np.dtype]
    ) -> tuple[list[str], np.dtype | None]:
        """Compares the model's floats with those from which they were loaded.

        Returns:
          The tensors that loading has rounded and training has not changed, which are copied in
          full precision; and the model's dtype, if the source's would lose too much training.
        """
        not_loaded = {*self._new, *self._untied, *self._find_resized()}
        loaded = {}
        for name, entry in self._get_written().items():
            is_skipped = self._options.translation.skips([layer.name for layer in entry.layers])
            if name not in not_loaded and not is_skipped and _is_float(entry.dtype):
                loaded[name] = entry
        dtypes = {name: loaded_dtypes[entry.name] for name, entry in loaded.items()}
        narrowed = [name for name, x in loaded.items() if not is_lossless(x.dtype, dtypes[name])]
        params = [name for name, x in loaded.items() if x.name in self._params]
        rounded = [loaded[name] for name in params if loaded[name].is_rounded]
        weighed = params if rounded and self._options.dtype is None else []
        blocks = {
            name: compare_with_source(loaded[name], self._source, name, dtypes[name])
            for name in dict.fromkeys(weighed + narrowed)
        }
        unchanged = [name for name in narrowed if not any(x.change for x in blocks[name])]
        unchanged = run_on_rank0(unchanged.copy)  # only process 0 has compared
        if not weighed:
            return unchanged, None
        widest = max((x.model_dtype for x in rounded), key=lambda dtype: dtype.itemsize)
        all_blocks = (block for name in weighed for block in blocks[name])
        self._rounding_message = describe_excessive_rounding(
            all_blocks, rounded[0].dtype, widest, "dtype="
        )
        return unchanged, widest if self._rounding_message else None

    def _copy(self, name: str) -> Tensor:
        shape, stored_dtype, _ = self._source.tensors[name]
        dtype = np.dtype(np.float32 if name in self._source.scales else stored_dtype)
        size = math.prod(shape)

        def blocks() -> Iterator[np.ndarray]:
            if jax.process_index() == 0:
                for start, stop in block_bounds(size, size * dtype.itemsize):
                    yield read_range(self._source, name, start, stop)

        return Tensor(shape, storable(name, dtype), blocks)

    def find_untied_tables(self) -> list[tuple[str, str]]:
        """Returns the pairs of :func:`find_tied_tables` whose values differ in the model."""
        written = self._get_written()
        shapes = {name: entry.shape for name, entry in written.items()}
        pairs = run_on_rank0(lambda: find_tied_tables(self._source, shapes))
        return [(a, b) for a, b in pairs if not written[a].equals(written[b])]

    def metadata(self) -> dict[str, str]:
        """Returns the source's metadata, without the aliases of weights that are no longer tied."""
        source, names = self._source, set(self._names)
        broken = {x for x, old in source.aliases.items() if x in names or old not in names}
        broken |= {_QUANTIZATION_METADATA} if self.is_dequantized else set()
        return {key: text for key, text in source.metadata.items() if key not in broken}

    def get_messages(self) -> list[str]:
        """Returns messages that list the copied, replaced, new, untied and resized tensors."""
        not_renamed = [name for name, own_name in self._new.items() if name == own_name]
        groups = {
            "tensors that the model lacks are copied from the source": self._copied,
            "the model's own weights replace the tensors in skip=": self._replaced,
            "new, under the model's names (see new_names= and drop=)": not_renamed,
            "new, under the given names": [name for name in self._new if name not in not_renamed],
            "tied in the source, but no longer equal and written apart": self._untied,
            "copies of tied weights get the model's values too": list(self._tied),
            "in the model's dtype, because they overflow the source's": self._widened,
        }
        messages = [self._rounding_message] if self._rounding_message else []
        for heading, group in groups.items():
            if shown := [self._format_with_shape(name) for name in group if name in self.tensors]:
                messages.append(f"{heading}: {abridged(shown, 4)}")
        if (resized := self._find_resized()) and self._source.folder and not self._options.config:
            messages.append(f"the shape of {abridged(resized, 4)} has changed; see config=")
        return messages

    def get_warnings(self) -> list[str]:
        """Returns warnings for weights that readers may ignore or misread."""
        warnings = self._get_layout_warnings()
        if self._maybe_tied:
            warnings.append(
                f"{abridged(self._maybe_tied, 3)} in the source equal weights of the model, but "
                "keep the source's values, because it is unclear whether or to which they are "
                "tied. If they are, give the model's weights these names too, or drop= them."
            )
        return warnings

    def _check_all_read(self) -> None:
        """Raises for new parameters whose names the source's library cannot know."""
        if self._source.metadata.get("format") == "flax":  # jdml.load ignores no tensor
            return
        unread = []
        for name in filter(set(self._names).__contains__, self._new):
            is_param = self._get_model_name(name) in self._params
            is_named = self._options.gives_new_name(self._new[name]) or OUTPUT_HEAD.search(name)
            if is_param and (not is_named or self._looks_like_flax(name)):
                unread.append(name)
        if unread:
            raise ValueError(
                f"export: readers of {self._source.description} would ignore {abridged(unread, 4)}"
                ", which it does not have. Spell out their names for the readers with new_names=, "
                "such as classifier.weight, or leave them out with drop=. Adapters are merged only "
                "if you pass the module."
            )

    def _looks_like_flax(self, name: str) -> bool:
        """Checks for a slash, or an ending like ``kernel``, in neither source nor ``new_names``."""
        names, spells = self._source.tensors, self._options.spells
        if "/" in name and not spells("/") and not any("/" in other for other in names):
            return True
        if (ending := _FLAX_ENDING.search(name)) is None or spells(ending[0]):
            return False
        return not any(other.endswith(ending[0]) for other in names)

    def _get_layout_warnings(self) -> list[str]:
        """Returns warnings for resized matrices, such as a new head, that look transposed."""
        return [
            f"{name} is written as {list(new)}, but the source has {list(old)}. If only one of its "
            f"sizes has changed, check whether transpose= selects {self._get_model_name(name)}."
            for name, (old, new) in self._find_resized().items()
            if len(old) == len(new) == 2 and all(np.not_equal(old, new)) and set(old) & set(new)
        ]

    def _find_resized(self) -> dict[str, tuple[tuple[int, ...], tuple[int, ...]]]:
        """Returns ``(source shape, exported shape)`` for each tensor whose shape has changed."""
        tensors = self._source.tensors
        written = self._get_written()
        shapes = {x: (tensors[x].shape, written[x].shape) for x in written if x in tensors}
        return {name: (old, new) for name, (old, new) in shapes.items() if old != new}

    def _format_with_shape(self, name: str) -> str:
        """Appends the shape, so that users can see whether a new tensor was transposed."""
        entry = self._from_model.get(name)
        return name if entry is None else f"{name} {list(entry.shape)}"


def _is_float(dtype: np.dtype) -> bool:
    return jax.dtypes.issubdtype(dtype, np.floating)
