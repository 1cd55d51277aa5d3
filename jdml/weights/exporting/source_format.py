"""Converts a model's arrays back to the names, layouts and dtypes of a pretrained checkpoint.

This implements ``export(like=source)``, the inverse of loading that *source*. Below, a
*tensor* is an entry of the source or of the exported file, and an *array* is a leaf of the model.

| the weight is | the export has |
|---|---|
| in the model and in the source | the model's values, even if loading skipped it |
| only in the source | the source's values |
| only in the model | the model's values and dtype, under the name that ``new_names`` gives |
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._checks import abridged
from jdml.sharding.explicit import with_auto_axes
from jdml.train.saving.digest import digest_inputs
from jdml.weight_files.tensor_layout import Stored
from jdml.weight_files.write_arrays import Tensor, block_bounds, blocks_of, storable
from jdml.weights.conversion import convert_dtype, is_lossless
from jdml.weights.exporting.options import ExportOptions
from jdml.weights.loading.files import SliceableSource
from jdml.weights.loading.matching import TensorMatch, get_dtype_category
from jdml.weights.loading.source import TensorRequest
from jdml.weights.names import NamedLeaf
from jdml.weights.translation import (
    Rename,
    apply_rename,
    apply_substitutions,
    check_used,
    selects,
)

_NUM_COMPARED_VALUES = 4096  # values that are compared to find a duplicate
# The names that transformers gives the tensors to which ``tie_word_embeddings`` applies.
_OUTPUT_HEAD = re.compile(r"\b(lm_head|embed_out|proj_out)\.weight$")
_EMBEDDING = re.compile(r"embed|\bwte\b|\bshared\b")


class _ModelTensor(NamedTuple):
    """A model array with its name in the model, and the layout and dtype to write it in."""

    name: str
    array: jax.Array
    stored: Stored
    dtype: np.dtype


class SourceFormatExport:
    """The contents of an export in a source's format. Every process must make the same calls.

    The constructor decides where each tensor comes from. It adds the arrays that match the source,
    then the new arrays, and applies ``drop``. The remaining tensors are copied from the source.

    Args:
      source, match, leaves: The source, the assignment of its tensors to leaves, and these leaves.
      arrays: The model's arrays by name; a leaf without one is left out.
      options: The arguments of the export.

    Attributes:
      overflowed: In process 0, the tensors whose conversion has overflowed while they were written.

    Raises:
      ValueError: two weights would get one name, or a tensor cannot be written.
    """

    def __init__(
        self,
        source: SliceableSource,
        match: TensorMatch,
        leaves: Sequence[NamedLeaf],
        arrays: Mapping[str, jax.Array],
        options: ExportOptions,
    ) -> None:
        self._source, self._options = source, options
        self._from_model: dict[str, _ModelTensor] = {}  # by exported name
        self._untied: list[str] = []  # aliases in the source that become separate tensors
        self.overflowed: set[str] = set()
        present = {n: leaf for n, leaf in enumerate(leaves) if leaf.name in arrays}
        # Each entry is (leaf, name in the source, name in the model).
        matches = [(leaf, *x) for n, leaf in present.items() for x in match.matches[n].items()]
        # Handle arrays that match a tensor's primary name before arrays that match an alias.
        matches.sort(key=lambda triple: options.translation.translate_name(triple[1]) != triple[2])
        for leaf, source_name, name in matches:
            self._add_known(source_name, name, arrays[leaf.name])
        self._replaced = [x for x, y in self._from_model.items() if y.name in match.skipped]
        new_arrays = {x.name: arrays[x.name] for n, x in present.items() if not match.matches[n]}
        self._add_new(new_arrays)

        names = list(dict.fromkeys([*source.tensors, *self._from_model]))
        check_used("export", "drop", options.drop, names)
        # All exported names. ``get_messages`` describes _replaced, _new and _copied.
        self._names = [name for name in names if not selects(options.drop, [name])]
        self._new = [name for name, entry in self._from_model.items() if entry.name in new_arrays]
        self._copied = [name for name in self._names if name not in self._from_model]
        if unknown := [name for name in self._copied if source.tensors[name].dtype is None]:
            raise ValueError(
                f"export: jdml cannot copy {abridged(unknown, 3)} from {source.description}, "
                "because the dtype is unknown; leave that out with drop=."
            )

    def _get_model_name(self, name: str) -> str:
        return self._from_model[name].name

    def _add_known(self, old: str, name: str, x: jax.Array) -> None:
        """Adds the model's array ``name``, which corresponds to the source's tensor ``old``."""
        translation, info = self._options.translation, self._source.tensors[old]
        # Only a weight that loading skipped, such as a new classifier head, can differ from the
        # source in shape or dtype category.
        stored = translation.find_layout(old, info.shape, name, x.shape) or self._new_layout(
            name, x
        )
        keeps_dtype = info.dtype is not None and get_dtype_category(
            info.dtype
        ) == get_dtype_category(x.dtype)
        is_loaded = not translation.skips([name])
        dtype = info.dtype if info.dtype is not None and (keeps_dtype or is_loaded) else x.dtype
        if old in self._from_model:  # the source ties two weights that the model keeps apart
            if _are_equal(self._from_model[old].array, x):
                return
            old = next(a for a in self._source.aliases if translation.translate_name(a) == name)
            self._untied.append(old)
        self._from_model[old] = _ModelTensor(name, x, stored, dtype)

    def _add_new(self, arrays: Mapping[str, jax.Array]) -> None:
        """Adds the arrays that the source lacks. They may replace tensors that the model lacks."""
        new_names = self._options.new_names
        names = {name: apply_rename("export", new_names, name) for name in arrays}
        if new_names and (unused := _find_unused_pattern(new_names, names)) is not None:
            raise ValueError(
                f"export: new_names={unused} changes no name. It sees the weights that the source "
                f"lacks, which are: {abridged(names, 6) or 'none'}."
            )
        for name, new in names.items():
            if new in self._from_model:
                raise ValueError(
                    f"export: both {self._get_model_name(new)} and {name} would be written as "
                    f"{new}; give {name} another name with new_names=."
                )
            if new is not None:
                x = arrays[name]
                self._from_model[new] = _ModelTensor(name, x, self._new_layout(name, x), x.dtype)

    def _new_layout(self, name: str, x: jax.Array) -> Stored:
        """Returns the layout that undoes the ``transpose`` option, without merging any dims."""
        order = self._options.translation.get_order(name, x.ndim)
        if len(order) != x.ndim:
            raise ValueError(
                f"export: transpose= has the axes {order} for {name}, which is {list(x.shape)} "
                "and fits no tensor of the source; give it a separate entry."
            )
        return Stored(name, tuple(x.shape[dim] for dim in np.argsort(order)), order)

    def tensors(self) -> dict[str, Tensor]:
        """Returns the tensors of the file, whose values are fetched lazily during writing."""
        tensors = {}
        for name in self._names:
            entry = self._from_model.get(name)
            if entry is None or self._is_only_rounded(name, entry):
                shape, dtype, _ = self._source.tensors[name]
                assert dtype is not None
                tensors[name] = Tensor(shape, storable(name, dtype), self._copy(name, dtype))
            else:
                dtype = storable(name, entry.dtype)
                tensors[name] = Tensor(entry.stored.shape, dtype, self._convert(name, entry))
        # Wide dtypes come first, so that each tensor is aligned for readers that use mmap.
        return dict(sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize))

    def _is_only_rounded(self, name: str, entry: _ModelTensor) -> bool:
        """Checks whether the array equals the source's tensor rounded to a narrower dtype.

        Such an unchanged weight is copied from the source, which preserves its full precision.
        """
        x, info = entry.array, self._source.tensors.get(name)
        if info is None or entry.stored.name != name or info.shape != entry.stored.shape:
            return False
        if info.dtype != entry.dtype or is_lossless(entry.dtype, x.dtype):
            return False
        if self._options.translation.skips([entry.name]):
            return False
        sharding = getattr(x, "sharding", None)
        if isinstance(sharding, NamedSharding):  # on the devices, even if x is offloaded
            sharding = NamedSharding(with_auto_axes(sharding.mesh), sharding.spec)
        else:
            sharding = NamedSharding(Mesh(jax.local_devices()[:1], "device"), PartitionSpec())
        target = jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
        with jax.set_mesh(None):
            [loaded] = self._source.read([TensorRequest(entry.stored, target)])
        return _are_equal(loaded, x)

    def _copy(self, name: str, dtype: np.dtype) -> Iterator[np.ndarray]:
        size = math.prod(self._source.tensors[name].shape)
        if jax.process_index() == 0:
            for start, stop in block_bounds(size, size * dtype.itemsize):
                yield self._source.read_slice(name, (size,), (slice(start, stop),))

    def _convert(self, name: str, entry: _ModelTensor) -> Iterator[np.ndarray]:
        # Merging dims does not move any value, so the blocks keep the model's dims.
        for block in blocks_of(entry.array, np.argsort(entry.stored.places).tolist()):
            values, overflows = convert_dtype(block, entry.dtype)
            if overflows:
                self.overflowed.add(f"{name} ({entry.dtype})")
            yield values

    def has_untied_head(self) -> bool:
        """Checks whether the output head differs from the embedding table, unlike in the source."""
        written = {x: self._from_model[x] for x in self._names if x in self._from_model}
        in_source = self._source.tensors
        for head in filter(_OUTPUT_HEAD.search, written):
            for table in filter(_EMBEDDING.search, written):
                first, second = written[head], written[table]
                if table == head or first.stored.shape != second.stored.shape:
                    continue
                was_tied = not {head, table} <= in_source.keys() or (
                    in_source[head] == in_source[table] and self._have_equal_prefix(head, table)
                )
                if was_tied and not _are_equal(first.array, second.array):
                    return True
        return False

    def metadata(self) -> dict[str, str]:
        """Returns the source's metadata, without the aliases of weights that are no longer tied."""
        source, names = self._source, set(self._names)
        broken = {x for x, old in source.aliases.items() if x in names or old not in names}
        kept = {key: text for key, text in source.metadata.items() if key not in broken}
        return {"format": "pt"} | kept  # transformers 4 rejects a file without a format

    @property
    def formatted_count(self) -> str:
        """The number of tensors for use in a message, such as ``"3 tensors"``."""
        return f"{len(self._names)} tensor{'s' * (len(self._names) != 1)}"

    def get_messages(self) -> list[str]:
        """Returns messages that list the copied, replaced, new, untied and resized tensors."""
        not_renamed = [name for name in self._new if name == self._get_model_name(name)]
        groups = {
            "tensors that the model lacks are copied from the source": self._copied,
            "the model's own weights replace the tensors in skip=": self._replaced,
            "new, under the model's names (see new_names= and drop=)": not_renamed,
            "new, under the given names": [name for name in self._new if name not in not_renamed],
            "tied in the source, but no longer equal and written apart": self._untied,
        }
        messages, written = [], set(self._names)
        for heading, group in groups.items():
            if shown := [self._format_with_shape(name) for name in group if name in written]:
                messages.append(f"{heading}: {abridged(shown, 4)}")
        if (resized := self._find_resized()) and self._source.folder and not self._options.config:
            messages.append(f"the shape of {abridged(resized, 4)} has changed; see config=")
        return messages

    def get_layout_warnings(self) -> list[str]:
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
        known = (x for x in self._names if x in tensors and x in self._from_model)
        shapes = {x: (tensors[x].shape, self._from_model[x].stored.shape) for x in known}
        return {name: (old, new) for name, (old, new) in shapes.items() if old != new}

    def _format_with_shape(self, name: str) -> str:
        """Appends the shape, so that users can see whether a new tensor was transposed."""
        entry = self._from_model.get(name)
        return name if entry is None else f"{name} {list(entry.stored.shape)}"

    def get_duplicate_messages(self) -> list[str]:
        """Returns messages about copied matrices that seem to be tied to a loaded matrix."""
        tensors, messages = self._source.tensors, []
        loaded = [name for name in self._from_model if name in tensors and name not in self._new]
        for name in (x for x in self._copied if len(tensors[x].shape) == 2):
            # Hardly any other tensor has the shape of a tied embedding table, whereas the kernels
            # of skipped layers share their shapes with many.
            same = [other for other in loaded if tensors[other] == tensors[name]]
            if 0 < len(same) <= 2 and (
                twins := [x for x in same if self._have_equal_prefix(x, name)]
            ):
                messages.append(
                    f"{name} begins like {twins[0]} in the source, but is copied with its "
                    "untrained values; if the two are tied, leave it out with drop="
                )
        return messages

    def _have_equal_prefix(self, first: str, second: str) -> bool:
        size = math.prod(self._source.tensors[first].shape)
        index = (slice(0, min(size, _NUM_COMPARED_VALUES)),)
        first_values, second_values = (
            self._source.read_slice(x, (size,), index) for x in (first, second)
        )
        return np.array_equal(first_values, second_values)


def _find_unused_pattern(new_names: Rename, names: Mapping[str, str | None]) -> str | None:
    """Returns the ``repr`` of the first pattern that matches no name, or None if all match.

    If ``new_names`` is a function that changes no name, the result is the empty string.
    """
    if callable(new_names):
        return "" if all(name == new for name, new in names.items()) else None
    current = list(names)
    for pattern, replacement in new_names.items():
        if not selects(pattern, current):
            return repr(pattern)
        current = [apply_substitutions({pattern: replacement}, name) for name in current]
    return None


def _are_equal(first: jax.Array, second: jax.Array) -> bool:
    return len(set(digest_inputs({"first": first, "second": second}).values())) == 1
