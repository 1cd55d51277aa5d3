"""Writes named arrays to one file, a block of rows at a time, so that no host holds them all.

Every process calls these functions, and process 0 writes. An older file stays until the new one is
complete. A dtype that the format lacks is widened without loss: int4 to int8, floats to float32.
"""

import collections
import contextlib
import os
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.models.pretrained import safetensors
from jdml.runtime import storage
from jdml.runtime.messages import run_on_rank0
from jdml.sharding.host_arrays import broadcast_bytes, is_global, to_host

Array = jax.Array | np.ndarray

_BLOCK = 32 * 2**20  # bytes


def write_safetensors(path: Path, arrays: Mapping[str, Array], metadata: Mapping[str, str]) -> None:
    """Writes a ``safetensors`` file; raises ``ValueError`` if no dtype of it holds an array."""
    known = set(map(np.dtype, safetensors.DTYPES.values()))
    dtypes = {n: x.dtype if x.dtype in known else _wider(n, x.dtype) for n, x in arrays.items()}
    shapes = {name: x.shape for name, x in arrays.items()}
    with _replacing(path) as file:
        file.write(safetensors.header_of(shapes, dtypes, {**metadata, "format": "flax"}))
        for name, x in arrays.items():
            _write_values(file, x, dtypes[name])


def write_npz(path: Path, arrays: Mapping[str, Array]) -> None:
    """Writes a file for ``numpy.load``."""
    with _replacing(path) as file, zipfile.ZipFile(file, "w") as archive:
        for name, x in arrays.items():
            is_numpys = x.dtype.type.__module__ == "numpy"
            dtype = x.dtype if is_numpys else _wider(name, x.dtype)
            header = {"descr": dtype.str, "fortran_order": False, "shape": x.shape}
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array_header_1_0(member, header)
                _write_values(member, x, dtype)


def _wider(name: str, dtype: np.dtype) -> np.dtype:
    if dtype.itemsize > 2:
        raise ValueError(f"export: the format has no dtype for {name!r}, a {dtype}; convert it.")
    return np.dtype(np.int8 if jnp.issubdtype(dtype, jnp.integer) else np.float32)


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    def prepare() -> None:
        storage.check_writable(path.parent)
        path.parent.mkdir(parents=True, exist_ok=True)

    run_on_rank0(prepare)
    with storage.replacing(path if jax.process_index() == 0 else os.devnull, "wb") as file:
        yield file
    run_on_rank0(lambda: None)  # no process returns before the file is complete


def _write_values(file: IO[bytes], x: Array, dtype: np.dtype) -> None:
    with jax.set_mesh(None):
        for block in _blocks(x):
            file.write(np.ascontiguousarray(block, dtype).reshape(-1).view(np.uint8).data)


def _blocks(x: Array) -> Iterator[np.ndarray]:
    if not isinstance(x, jax.Array):
        yield x
    elif x.nbytes <= _BLOCK:
        # JAX keeps the host's copy as long as the array object, so a new one shares the buffers.
        buffers = [shard.data for shard in x.addressable_shards]
        yield to_host(jax.make_array_from_single_device_arrays(x.shape, x.sharding, buffers))
    else:
        num_rows = max(1, _BLOCK * len(x) // x.nbytes)
        for start in range(0, len(x), num_rows):
            yield _rows(x, start, min(start + num_rows, len(x)))


def _rows(x: jax.Array, start: int, stop: int) -> np.ndarray:
    """``x[start:stop]`` in process 0. For a slice of a sharded dim, XLA would gather all of it."""
    block = np.zeros((stop - start, *x.shape[1:]), x.dtype)
    own = {shard.device: shard.data for shard in x.addressable_shards}
    indices: Any = x.sharding.devices_indices_map(x.shape)
    parts_of, seen = collections.defaultdict(list), set()
    for device in sorted(indices, key=lambda device: (device.process_index, device.id)):
        rows, *others = indices[device]
        first, last, _ = rows.indices(len(x))
        low, high, corner = max(first, start), min(last, stop), (first, *(s.start for s in others))
        if low < high and corner not in seen:
            seen.add(corner)
            part = block[low - start : high - start, *others]
            if device in own:
                part[...] = jax.lax.dynamic_slice_in_dim(own[device], low - first, high - low)
            parts_of[device.process_index].append(part)
    for process, parts in parts_of.items():
        if process != 0 and is_global(x):
            received = broadcast_bytes(parts, [part.nbytes for part in parts], process)
            for part, data in zip(parts, received, strict=True):
                part[...] = data.view(x.dtype).reshape(part.shape)
    return block
