"""Reads weights from ``safetensors`` files, or from a dict of arrays.

Both sources can read any slice of a tensor, so each process reads only the shards of its devices.
``open_source`` creates them for ``load`` and for ``export(like=...)``.
"""

import abc
import functools
import json
import types
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath

from jdml.models.adapters import own_model
from jdml.runtime import storage
from jdml.runtime.messages import raising_in_all
from jdml.train.privacy import guarantee
from jdml.trainer.weights.conversion import convert_dtype
from jdml.trainer.weights.loading.source import TensorInfo, TensorRequest, WeightSource
from jdml.weight_files import safetensors
from jdml.weight_files.folder import INDEX, ONE_FILE, PYTORCH_SUFFIXES, Place, weight_files
from jdml.weight_files.read_shards import read_parameter

STAGE_LAYERS = "jdml.stages.1"
"""The metadata key for the layer counts for which a pipeline has arranged the weights."""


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
        def read_one(request: TensorRequest) -> jax.Array:
            read = functools.partial(self._read_and_convert, request.target.dtype)
            tensors = types.SimpleNamespace(read=read, is_in_bucket=self._is_in_bucket)
            return read_parameter(tensors, *request)

        return raising_in_all(lambda: list(map(read_one, requests)), "reading weights")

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


class DictSource(SliceableSource):
    """A flat dict of arrays, of which every process has a full copy."""

    description = "the given dict"

    def __init__(self, caller: str, arrays: Mapping[str, Any]) -> None:
        super().__init__(caller)
        self._arrays = dict(arrays)
        for name, x in self._arrays.items():
            if not isinstance(name, str) or not isinstance(x, np.ndarray | np.generic | jax.Array):
                raise ValueError(
                    f"{caller}: the dict has a {type(x).__name__} under {name!r}; expected a flat "
                    "dict from names, such as 'head/kernel', to NumPy arrays."
                )
        self.tensors = {name: TensorInfo(x.shape, x.dtype) for name, x in self._arrays.items()}

    def read_slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        return np.asarray(np.asarray(self._arrays[name]).reshape(shape)[index])


def _find_weight_files(caller: str, path: epath.Path) -> list[epath.Path]:
    """Returns the weight files for a path to a file, a shard index or a folder."""
    if not path.is_dir():
        _reject_pytorch_pickles(caller, [path])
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
    entries = sorted(path.iterdir())
    if files := [file for file in entries if file.suffix == ".safetensors"]:
        return files
    _reject_pytorch_pickles(caller, entries, FileNotFoundError)
    raise FileNotFoundError(
        f"{caller}: {path} holds no checkpoint and no .safetensors file. Give the folder of a run "
        "or of an export; read other formats yourself, and pass a dict of arrays."
    )


def _reject_pytorch_pickles(
    caller: str, files: Sequence[epath.Path], error: type[Exception] = ValueError
) -> None:
    for file in files:
        if file.suffix in PYTORCH_SUFFIXES and _is_zip_or_pickle(file):
            raise error(
                f"{caller}: {file} is a pickle of PyTorch, which jdml does not open, because it "
                "can run code. Save the model as safetensors, or read the file with torch.load, "
                "and pass a dict of NumPy arrays."
            )


def _is_zip_or_pickle(file: epath.Path) -> bool:
    with storage.open_file(file, read_ahead=4) as opened:
        # The magic bytes of torch.save's zip format, and of its older pickle format.
        return opened.read(4).startswith((b"PK\x03\x04", b"\x80\x02\x8a"))
