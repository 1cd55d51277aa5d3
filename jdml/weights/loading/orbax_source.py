"""Reads weights from a checkpoint that another program has saved with Orbax.

Orbax stores each array in Zarr's format, as compressed *chunks*, which usually are the shards of
the saving program. This module reads slices of them with TensorStore, as Orbax does. It thus needs
neither the classes nor the mesh of the saved tree, and converts layouts and dtypes as for a file.
"""

import contextlib
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import orbax.checkpoint as ocp
import tensorstore as ts

from jdml._internals.checkpoints import get_kvstore_spec_builder
from jdml.runtime import bounded_json
from jdml.train.saving import folder as folders
from jdml.train.saving import orbax
from jdml.weight_files.blocks import Index
from jdml.weight_files.read_shards import Bounds, get_local_shards, to_tensor_index
from jdml.weights.loading.files import SliceableSource, make_msgpack_error
from jdml.weights.loading.orbax_folders import TREE_METADATA, OrbaxCheckpoint
from jdml.weights.loading.source import TensorInfo, TensorRequest, group_requests
from jdml.weights.loading.training_state import find_training_state
from jdml.weights.loading.trees import Keys, name_paths
from jdml.weights.names import NamedLeaf

_ARRAY_TYPES = ("jax.Array", "np.ndarray", "scalar")
_CONTEXT = {
    # With any limit above 0, concurrent reads share a chunk. It is freed when they have finished.
    "cache_pool": {"total_bytes_limit": 1},
    "cache_pool#ocdbt": {"total_bytes_limit": 10**8},  # for the index of the chunks
}


class OrbaxSource(SliceableSource):
    """The arrays of a checkpoint. If it has several items, each name begins with its item's."""

    def __init__(self, caller: str, saved: OrbaxCheckpoint, leaves: Sequence[NamedLeaf]) -> None:
        super().__init__(caller)
        self.description, self.chosen_step = str(saved.folder), saved.chosen_step
        with self._explaining_errors():
            specs = {
                (item.name, *keys) if len(saved.items) > 1 else keys: spec
                for item in saved.items
                for keys, spec in _get_array_specs(item)
            }
        if None in specs.values():
            raise make_msgpack_error(caller, saved.folder)
        names, context = name_paths(caller, specs, leaves), ts.Context(_CONTEXT)
        with self._explaining_errors():
            opening = [ts.open(x, open=True, read=True, context=context) for x in specs.values()]
            self._arrays = {name: x.result() for name, x in zip(names, opening, strict=True)}
        self._prefetched: dict[tuple[str, Bounds], Any] = {}
        self.tensors = {
            name: TensorInfo(x.shape, x.dtype.numpy_dtype) for name, x in self._arrays.items()
        }
        self.training_state = find_training_state(self.tensors)

    def read_slice(self, name: str, shape: tuple[int, ...], index: Index) -> np.ndarray:
        stored_shape = self.tensors[name].shape
        bounds = _get_covering_bounds(stored_shape, shape, index)
        with self._explaining_errors():
            future = self._prefetched.get((name, bounds))
            values = (self._start_read(name, bounds) if future is None else future).result()
        if shape == stored_shape:
            return values
        if not (shape and stored_shape):
            return np.asarray(values.reshape(shape)[index])
        row_size, first = math.prod(shape[1:]), bounds[0][0] * math.prod(stored_shape[1:])
        rows = values.ravel()[index[0].start * row_size - first : index[0].stop * row_size - first]
        return rows.reshape(-1, *shape[1:])[:, *index[1:]]

    def _read_shards(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        arrays = []
        for group in group_requests(requests):
            wanted = {
                (x.name, _get_covering_bounds(x.shape, x.split, to_tensor_index(x, shard)))
                for x, target in group
                for shard in get_local_shards(target)
            }
            # A batch fetches in parallel, and decodes each chunk once for all shards in it.
            with ts.Batch() as batch:
                self._prefetched = {key: self._start_read(*key, batch) for key in wanted}
            arrays += super()._read_shards(group)
            self._prefetched = {}
        return arrays

    def _start_read(self, name: str, bounds: Bounds, batch: ts.Batch | None = None) -> Any:
        return self._arrays[name][tuple(slice(*x) for x in bounds)].read(batch=batch)

    @contextlib.contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except (ValueError, KeyError) as error:  # TensorStore raises ValueError for every failure
            raise OSError(
                f"{self._caller}: {self.description} cannot be read "
                f"({folders.format_error(error)}). If it is damaged, use another step or copy."
            ) from None


def _get_array_specs(item: Path) -> Iterator[tuple[Keys, Any]]:
    """Yields each array's path and TensorStore spec, or None if it is stored with MessagePack."""
    folder = orbax.to_orbax_path(folders.absolute(item))
    build_kvstore_spec = get_kvstore_spec_builder()  # after to_orbax_path has adapted it to S3
    metadata = bounded_json.read(item / TREE_METADATA)
    use_ocdbt = ocp.type_handlers.is_ocdbt_checkpoint(folder)
    options = {
        "driver": "zarr3" if metadata.get("use_zarr3") else "zarr",
        "recheck_cached_data": False,
        "recheck_cached_metadata": False,
        # Older versions of Orbax omit chunks of zeros. Otherwise a missing chunk is an error.
        "fill_missing_data_reads": not metadata.get("store_array_data_equal_to_fill_value"),
    }
    for entry in metadata["tree_metadata"].values():
        keys, value = tuple(str(x["key"]) for x in entry["key_metadata"]), entry["value_metadata"]
        if value["value_type"] in _ARRAY_TYPES:
            store = build_kvstore_spec(str(folder), ".".join(keys), use_ocdbt=use_ocdbt)
            yield keys, None if value.get("skip_deserialize") else options | {"kvstore": store}


def _get_covering_bounds(stored: tuple[int, ...], shape: tuple[int, ...], index: Index) -> Bounds:
    """Returns the part of a tensor of shape ``stored`` that has ``tensor.reshape(shape)[index]``.

    If the shapes differ, the part consists of whole rows.
    """
    if shape == stored:
        return tuple((x.start, x.stop) for x in index)
    whole = tuple((0, size) for size in stored)
    if not (shape and stored):
        return whole
    start, stop = (n * math.prod(shape[1:]) for n in (index[0].start, index[0].stop))
    row_size = math.prod(stored[1:])
    return (start // row_size, -(-stop // row_size)), *whole[1:]
