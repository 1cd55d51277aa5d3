"""Reads weights from ``safetensors`` files, and has the base of all sources that can be sliced.

From such a source each process reads only the shards of its devices. ``open_source`` creates them
for ``load`` and for ``export(like=...)``.
"""

import abc
import functools
import json
import re
import types
from collections.abc import Mapping, Sequence
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath

from jdml.models.adapters import own_model
from jdml.runtime import storage
from jdml.runtime.messages import raising_in_all
from jdml.train.privacy import guarantee
from jdml.train.saving.folder import LOCK
from jdml.weight_files import safetensors
from jdml.weight_files.folder import INDEX, ONE_FILE, PYTORCH_SUFFIXES, Place, weight_files
from jdml.weight_files.read_shards import read_parameter
from jdml.weights.conversion import convert_dtype
from jdml.weights.loading.source import TensorInfo, TensorRequest, WeightSource

STAGE_LAYERS = "jdml.stages.1"
"""The metadata key for the layer counts for which a pipeline has arranged the weights."""
_MSGPACK_NAME = re.compile(r"checkpoint(_\d+)?|.*\.msgpack")


class SliceableSource(WeightSource):
    """A weight source from which the host can read any slice of a tensor.

    Attributes:
      metadata: The merged metadata from the headers of its files.
      folder: The folder in which to look for its configuration, if any.
      files: The files that hold its tensors.
    """

    metadata: Mapping[str, str] = {}
    folder: epath.Path | None = None
    files: Sequence[epath.Path] = ()
    _is_in_bucket = False

    def __init__(self, caller: str) -> None:
        self._caller, self.overflowed = caller, set()

    @abc.abstractmethod
    def read_slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        """Returns ``tensor.reshape(shape)[index]`` for the tensor ``name``."""

    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        return raising_in_all(lambda: self._read_shards(requests), "reading weights")

    def _read_shards(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        def read_one(request: TensorRequest) -> jax.Array:
            read = functools.partial(self._read_and_convert, request.target.dtype)
            tensors = types.SimpleNamespace(read=read, is_in_bucket=self._is_in_bucket)
            return read_parameter(tensors, *request)

        return list(map(read_one, requests))

    def _read_and_convert(
        self, dtype: np.dtype, name: str, shape: tuple[int, ...], index: tuple[slice, ...]
    ) -> np.ndarray:
        values, overflows = convert_dtype(self.read_slice(name, shape, index), dtype)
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
        files = [file for path in paths for file in _find_weight_files(caller, epath.Path(path))]
        for file in files:
            for name, entry in safetensors.read_header(file).items():
                if name in self._places:
                    raise ValueError(
                        f"{caller}: both {self._places[name].path} and {file} have {name!r}; give "
                        "one file, or a list of those that belong together."
                    )
                known = safetensors.DTYPES.get(entry.dtype)
                dtype = None if known is None else np.dtype(known)
                self._places[name] = Place(file, entry)
                self.tensors[name] = TensorInfo(entry.shape, dtype)
            metadata |= safetensors.read_metadata(file)
        self.metadata, self.folder, self.files = metadata, files[0].parent, files
        # A metadata entry whose value names a tensor declares an alias, as for tied weights.
        self.aliases = {alias: name for alias, name in metadata.items() if name in self.tensors}
        self.is_privacy_void = guarantee.FORMAT in metadata
        self.stage_layers = json.loads(metadata.get(STAGE_LAYERS, "[]"))
        if metadata.get("version") == own_model.VERSION:
            self.adapters = json.loads(metadata["adapters"])
        elif own_model.VERSION in metadata:  # an export
            self.adapters = json.loads(metadata[own_model.VERSION])

    def read_slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        return self._places[name].read_part(shape, index)


def _find_weight_files(caller: str, path: epath.Path) -> list[epath.Path]:
    """Returns the weight files for a path to a file, a shard index or a folder."""
    if not path.is_dir():
        _reject_other_formats(caller, [path])
        return weight_files(path.parent) if path.name == INDEX else [path]
    if (path / INDEX).exists() or (path / ONE_FILE).exists():
        files, single = weight_files(path), path / ONE_FILE
        # Exports by jdml 0.5 and earlier left a stale shard index in place, which hides them.
        is_hidden = single not in files and single.exists()
        if is_hidden and safetensors.read_metadata(single).get("format") == "flax":
            raise ValueError(
                f"{caller}: {path} holds two models, an export and the shards of an index; give "
                f"{single} or {path / INDEX}."
            )
        return files
    entries = storage.list_folder(path)
    if files := [file for file in entries if file.suffix == ".safetensors"]:
        return files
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
