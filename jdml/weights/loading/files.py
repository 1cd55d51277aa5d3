"""Reads weights from ``safetensors`` files, and has the base of all sources that can be sliced.

From such a source each process reads only the shards of its devices. ``open_source`` creates them
for ``load`` and for ``export(like=...)``.
"""

import abc
import functools
import re
import types
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath

from jdml._checks import abridged
from jdml.migrations.exports import is_hidden_export
from jdml.models.adapters import own_model
from jdml.runtime import bounded_json, storage
from jdml.runtime.messages import raising_in_all
from jdml.train.privacy import guarantee
from jdml.train.saving.folder import LOCK
from jdml.weight_files import safetensors
from jdml.weight_files.folder import (
    CONFIG,
    INDEX,
    LIBRARY_STEMS,
    ONE_FILE,
    PIPELINE,
    PYTORCH_SUFFIXES,
    Place,
    WeightsName,
    choose_entry_file,
    list_tensors,
    parse_json,
    parse_weights_name,
    shards_of,
    weight_files,
)
from jdml.weight_files.read_shards import read_parameter
from jdml.weights.conversion import convert_dtype
from jdml.weights.loading.assembled_shards import read_assembled_shards
from jdml.weights.loading.source import AssemblyRequest, TensorInfo, TensorRequest, WeightSource

STAGE_LAYERS = "jdml.stages.1"
"""The metadata key for the layer counts for which a pipeline has arranged the weights."""
_MSGPACK_NAME = re.compile(r"checkpoint(_\d+)?|.*\.msgpack")


class SliceableSource(WeightSource):
    """A weight source from which the host can read any slice of a tensor.

    Attributes:
      metadata: The merged metadata from the headers of its files.
      folder: The folder in which to look for its configuration, if any.
      files: The files that hold its tensors.
      file_name: The name under which its library looks for the weights.
      may_lack_files: Whether its folder is a download that may be incomplete.
    """

    metadata: Mapping[str, str] = {}
    folder: epath.Path | None = None
    files: Sequence[epath.Path] = ()
    file_name = WeightsName("model", None)
    may_lack_files = False
    can_dequantize = True
    _is_in_bucket = False

    def __init__(self, caller: str) -> None:
        self._caller, self.overflowed = caller, set()

    @abc.abstractmethod
    def read_slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        """Returns ``tensor.reshape(shape)[index]`` for the tensor ``name``."""

    def read_values(
        self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]
    ) -> np.ndarray:
        """Like :meth:`read_slice`, but dequantizes a weight in ``scales`` to float32."""
        values = self.read_slice(name, shape, index)
        if name not in self.scales:
            return values
        factors = self.scales[name].read_factors(self.read_slice, shape, index)
        return values.astype(np.float32) * factors

    def read_config(self) -> dict[str, Any]:
        if self.folder is None or not (self.folder / CONFIG).exists():
            return {}
        return parse_json(bounded_json.read_bytes(self.folder / CONFIG))

    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        return raising_in_all(lambda: self._read_shards(requests), "reading weights")

    def read_assembled(self, request: AssemblyRequest) -> jax.Array:
        read = functools.partial(self._read_and_convert, request.target.dtype)
        return raising_in_all(
            lambda: read_assembled_shards(*request, read, self._is_in_bucket), "reading weights"
        )

    def _read_shards(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        return list(map(self._read_array, requests))

    def _read_array(self, request: TensorRequest) -> jax.Array:
        read = functools.partial(self._read_and_convert, request.target.dtype)
        tensors = types.SimpleNamespace(read=read, is_in_bucket=self._is_in_bucket)
        return read_parameter(tensors, *request)

    def _read_and_convert(
        self, dtype: np.dtype, name: str, shape: tuple[int, ...], index: tuple[slice, ...]
    ) -> np.ndarray:
        values, overflows = convert_dtype(self.read_values(name, shape, index), dtype)
        if overflows and not jnp.issubdtype(dtype, jnp.inexact):
            raise ValueError(
                f"{self._caller}: {name!r} in {self.description} has values outside the model's "
                f"{dtype}; give the model a wider dtype."
            )
        if overflows:
            self.overflowed.add(f"{name} ({dtype})")
        return values


class SafetensorsSource(SliceableSource):
    """The tensors in one or more ``safetensors`` files, or in folders of such files."""

    def __init__(self, caller: str, paths: Sequence[Path]) -> None:
        super().__init__(caller)
        self.description = ", ".join(map(str, paths))
        self._is_in_bucket = any(map(storage.scheme_of, paths))
        self._places: dict[str, Place] = {}
        self.tensors, metadata = {}, dict[str, str]()
        groups = [_find_weight_files(caller, storage.as_epath(path)) for path in paths]
        for name, place in (item for group in groups for item in list_tensors(*group)):
            if name in self._places:
                raise ValueError(
                    f"{caller}: both {self._places[name].path} and {place.path} have {name!r}; "
                    "give one file, or a list of those that belong together."
                )
            known = safetensors.DTYPES.get(place.entry.dtype)
            dtype = None if known is None else np.dtype(known)
            self._places[name] = place
            self.tensors[name] = TensorInfo(place.entry.shape, dtype)
        self.files = [file for group in groups for file in group.files]
        for file in self.files:
            metadata |= safetensors.read_metadata(file)
        self.metadata, self.folder = metadata, self.files[0].parent
        meaning = parse_weights_name((groups[0].index_file or self.files[0]).name)
        # Unlike diffusers, the readers of "model" are commonly called without a variant.
        if meaning is not None and meaning.stem in LIBRARY_STEMS.keys() - {"model"}:
            self.file_name = meaning
        # A metadata entry whose value names a tensor declares an alias, as for tied weights.
        self.aliases = {alias: name for alias, name in metadata.items() if name in self.tensors}
        self.is_privacy_void = guarantee.FORMAT in metadata
        where = f"{self.description}: its metadata"
        self.stage_layers = bounded_json.parse(metadata.get(STAGE_LAYERS, "[]"), where)
        if metadata.get("version") == own_model.VERSION:
            self.adapters = bounded_json.parse(metadata.get("adapters", ""), where)
        elif own_model.VERSION in metadata:  # an export
            self.adapters = bounded_json.parse(metadata[own_model.VERSION], where)

    def read_slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        return self._places[name].read_part(shape, index)

    def _read_array(self, request: TensorRequest) -> jax.Array:
        """Hands a whole, unchanged tensor to JAX in the buffer into which it is read."""
        stored, target = request
        is_unchanged = stored.split == target.shape and not stored.is_transposed
        if self._is_in_bucket or not (is_unchanged and target.sharding.is_fully_replicated):
            return super()._read_array(request)
        whole = tuple(slice(0, size) for size in target.shape)
        values = self._read_and_convert(target.dtype, stored.name, target.shape, whole)
        array = jax.make_array_from_callback(target.shape, target.sharding, lambda _: values)
        return array.block_until_ready()


class _WeightFiles(NamedTuple):
    """Files that belong together, and the index that names them, if any."""

    files: list[epath.Path]
    index_file: epath.Path | None = None


def _find_weight_files(caller: str, path: epath.Path) -> _WeightFiles:
    """Returns the weight files for a path to a file, a shard index or a folder."""
    if not path.is_dir():
        _reject_other_formats(caller, [path])
        meaning = parse_weights_name(path.name)
        is_index = meaning is not None and meaning.is_index
        return _WeightFiles(shards_of(path), path) if is_index else _WeightFiles([path])
    entries = storage.list_folder(path)
    files = [file for file in entries if file.suffix == ".safetensors"]
    entry = choose_entry_file([file.name for file in entries])
    if entry == INDEX:
        _check_hides_no_export(caller, path)
    # Other files beside a library's may hold further parts of the model, or another copy of it.
    if entry and (entry == ONE_FILE or entry.endswith(".json") or _have_common_tensors(files)):
        return _find_weight_files(caller, path / entry)
    if files:
        return _WeightFiles(files)
    if (path / PIPELINE).exists():
        parts = [x for x in entries if x.is_dir() and any(x.glob("*.safetensors"))]
        raise FileNotFoundError(
            f"{caller}: {path} is a pipeline of diffusers; give the subfolder of one model with "
            f"safetensors: {abridged(list(map(str, parts)), 8) or 'there is none'}."
        )
    _reject_other_formats(caller, entries, FileNotFoundError)
    if any((path / x).exists() for x in ("metrics.jsonl", f"checkpoints/{LOCK}", LOCK)):
        raise FileNotFoundError(
            f"{caller}: the run in {path} has not saved a checkpoint yet. Wait for its first one; "
            "fit(save_every=) sets the interval."
        )
    raise FileNotFoundError(
        f"{caller}: {path} holds no checkpoint and no .safetensors file. Give the folder of a run, "
        "of Orbax or of an export; read other formats yourself, and pass a tree of arrays."
    )


def _have_common_tensors(files: Sequence[epath.Path]) -> bool:
    names = [name for name, _ in list_tensors(files)]
    return len(set(names)) < len(names)


def _check_hides_no_export(caller: str, folder: epath.Path) -> None:
    """Raises if a stale shard index hides an export in the same folder."""
    single = folder / ONE_FILE
    is_hidden = single not in weight_files(folder) and single.exists()
    if is_hidden and is_hidden_export(safetensors.read_metadata(single)):
        raise ValueError(
            f"{caller}: {folder} holds two models, an export and the shards of an index; give "
            f"{single} or {folder / INDEX}."
        )


def _reject_other_formats(
    caller: str, files: Sequence[epath.Path], error: type[Exception] = ValueError
) -> None:
    for file in files:
        if file.suffix in PYTORCH_SUFFIXES and _is_zip_or_pickle(file):
            raise error(
                f"{caller}: {file} is a pickle of PyTorch, which jdml does not open, because it "
                "can run code. Save the model as safetensors, or read the file with torch.load, "
                "and pass a dict of NumPy arrays."
            )
        if _MSGPACK_NAME.fullmatch(file.name) and _is_msgpack_dict(file):
            raise make_msgpack_error(caller, file, error)


def make_msgpack_error(caller: str, path: object, error: type[Exception] = ValueError) -> Exception:
    """Returns the error for the format that early versions of Flax and Orbax write."""
    return error(
        f"{caller}: {path} is in Flax's older MessagePack format, which cannot be read in shards. "
        "Pass the tree from flax.training.checkpoints.restore_checkpoint(path, None) instead."
    )


def _is_msgpack_dict(file: epath.Path) -> bool:
    if file.is_dir():
        return False
    with storage.open_file(file, read_ahead=8) as opened:
        # A safetensors file may begin with the same byte, but its eighth is 0.
        return re.match(rb"(?s)[\x80-\x8f\xde].{6}[^\0]", opened.read(8)) is not None


def _is_zip_or_pickle(file: epath.Path) -> bool:
    with storage.open_file(file, read_ahead=4) as opened:
        # The magic bytes of torch.save's zip format, and of its older pickle format.
        return opened.read(4).startswith((b"PK\x03\x04", b"\x80\x02\x8a"))
