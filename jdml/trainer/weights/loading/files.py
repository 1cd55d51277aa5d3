"""Weights in ``safetensors`` files, or in a dict of arrays."""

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
from jdml.models.pretrained import safetensors
from jdml.models.pretrained.folder import INDEX, ONE_FILE, Place, weight_files
from jdml.models.pretrained.read_shards import read_parameter
from jdml.runtime.messages import raising_in_all
from jdml.runtime.storage import scheme_of
from jdml.train.privacy import guarantee
from jdml.trainer.weights.loading.source import TensorInfo, TensorRequest, WeightSource

STAGE_LAYERS = "jdml.stages.1"


class _Sliced(WeightSource):
    """A source of which the host can read any slice."""

    _is_in_bucket = False

    @abc.abstractmethod
    def _slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        """A part of a tensor, after reshaping it."""

    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        def read_one(request: TensorRequest) -> jax.Array:
            read = functools.partial(self._checked_slice, request.like.dtype)
            tensors = types.SimpleNamespace(read=read, is_in_bucket=self._is_in_bucket)
            return read_parameter(tensors, *request)

        return raising_in_all(lambda: list(map(read_one, requests)), "reading weights")

    def _checked_slice(
        self, dtype: np.dtype, name: str, shape: tuple[int, ...], index: tuple[slice, ...]
    ) -> np.ndarray:
        part = self._slice(name, shape, index)
        may_wrap = jnp.issubdtype(dtype, jnp.integer) and part.dtype != dtype
        if may_wrap and (part.astype(dtype).astype(np.int64) != part).any():
            raise ValueError(
                f"load: {name!r} in {self.where} has values outside the model's {dtype}; give the "
                "model a wider dtype."
            )
        return part


class SafetensorsSource(_Sliced):
    """The tensors of some files, or of folders with such files."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self.where = ", ".join(map(str, paths))
        self._is_in_bucket = any(map(scheme_of, paths))
        self._places: dict[str, Place] = {}
        self.tensors, metadata = {}, dict[str, str]()
        for file in (file for path in paths for file in _files_of(epath.Path(path))):
            for name, entry in safetensors.read_header(file).items():
                if name in self._places:
                    raise ValueError(
                        f"load: both {self._places[name].path} and {file} have {name!r}; give one "
                        "file, or a list of those that belong together."
                    )
                known = safetensors.DTYPES.get(entry.dtype)
                dtype = None if known is None else np.dtype(known)
                self._places[name] = Place(file, entry)
                self.tensors[name] = TensorInfo(entry.shape, dtype)
            metadata |= safetensors.read_metadata(file)
        self.aliases = {alias: name for alias, name in metadata.items() if name in self.tensors}
        self.is_void = guarantee.FORMAT in metadata
        self.stage_layers = json.loads(metadata.get(STAGE_LAYERS, "[]"))
        if metadata.get("version") == own_model.VERSION:
            self.adapters = json.loads(metadata["adapters"])
        elif own_model.VERSION in metadata:  # an export
            self.adapters = json.loads(metadata[own_model.VERSION])

    def _slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        return self._places[name].read_part(shape, index)


class DictSource(_Sliced):
    """Arrays that every process has."""

    where = "the given dict"

    def __init__(self, arrays: Mapping[str, Any]) -> None:
        self._arrays = dict(arrays)
        for name, x in self._arrays.items():
            if not isinstance(name, str) or not isinstance(x, np.ndarray | np.generic | jax.Array):
                raise ValueError(
                    f"load: the dict has a {type(x).__name__} under {name!r}; expected a flat dict "
                    "from names, such as 'head/kernel', to arrays of NumPy."
                )
        self.tensors = {name: TensorInfo(x.shape, x.dtype) for name, x in self._arrays.items()}

    def _slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        return np.asarray(self._arrays[name]).reshape(shape)[index]


def _files_of(path: epath.Path) -> list[epath.Path]:
    if not path.is_dir():
        return weight_files(path.parent) if path.name == INDEX else [path]
    if (path / INDEX).exists() or (path / ONE_FILE).exists():
        return weight_files(path)
    if files := sorted(file for file in path.iterdir() if file.suffix == ".safetensors"):
        return files
    raise FileNotFoundError(
        f"load: {path} holds no checkpoint and no .safetensors file. Give the folder of a run or "
        "of an export; read other formats yourself, and pass a dict of arrays."
    )
