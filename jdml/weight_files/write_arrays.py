"""Writes named arrays to one file, a block of rows at a time, so that no host holds them all.

Every process calls these functions, and process 0 writes. An older file stays until the new one is
complete, and a file in a bucket needs no local disk.

A dtype that the format lacks is widened without loss: int4 to int8, floats to float32.
"""

import contextlib
import functools
import io
import math
import zipfile
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml.runtime import storage
from jdml.runtime.messages import run_on_rank0
from jdml.sharding.multihost.arrays import is_global, is_whole_on_cpu, to_host
from jdml.weight_files import safetensors
from jdml.weight_files.blocks import common_part
from jdml.weight_files.progress import with_progress_bar
from jdml.weight_files.sub_byte import count_bytes, to_file_bytes

Array = jax.Array | np.ndarray

_BLOCK = 32 * 2**20  # bytes
_WRITE_BUFFER = 2 * 2**20  # bytes; a system call for each small tensor takes longer
_MAX_REDUCED_WORDS = 2**26  # a single row can exceed a block, and XLA counts elements in 32 bits
_DTYPES = frozenset(map(np.dtype, safetensors.DTYPES.values()))
_RARE_DTYPES = frozenset(map(np.dtype, safetensors.RARE_DTYPES.values()))


class Tensor(NamedTuple):
    """A tensor of a file; ``blocks()`` fetches its values in row-major order."""

    shape: tuple[int, ...]
    dtype: np.dtype
    blocks: Callable[[], Iterable[np.ndarray]]

    @property
    def nbytes(self) -> int:
        """The tensor's size in the file."""
        return count_bytes(math.prod(self.shape), self.dtype)


def fetched_tensor(shape: tuple[int, ...], dtype: Any, fetch: Callable[[], np.ndarray]) -> Tensor:
    """Returns a tensor whose values are fetched as a whole, when it is written."""
    return Tensor(shape, np.dtype(dtype), lambda: blocks_of(fetch(), range(len(shape))))


def tensor_of(name: str, x: Array) -> Tensor:
    """Wraps an array for writing, in a dtype that all readers know; see :func:`storable`."""
    dtype = _wider(name, x.dtype) if x.dtype in _RARE_DTYPES else storable(name, x.dtype)
    return Tensor(x.shape, dtype, lambda: blocks_of(x, range(x.ndim)))


def storable(name: str, dtype: np.dtype) -> np.dtype:
    """Returns the ``safetensors`` dtype for ``dtype``; raises ``ValueError`` if none is exact."""
    return dtype if dtype in _DTYPES else _wider(name, dtype)


def write_safetensors(
    path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]
) -> None:
    """Writes a ``safetensors`` file."""
    # With the wide dtypes first, each tensor is aligned for readers that mmap.
    tensors = dict(sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize))
    header = safetensors.header_of(tensors, metadata)

    def open_streams() -> Generator[IO[bytes]]:
        with storage.replacing(path, "wb") as file:
            buffered = io.BufferedWriter(file, _WRITE_BUFFER)
            buffered.write(header)
            yield from [buffered] * len(tensors)
            buffered.detach()  # flushes it, and leaves the file open

    in_progress = with_progress_bar(tensors.values(), f"saving {path.name}")
    _write_on_rank0(path.parent, in_progress, open_streams())


def write_npz(path: Path, arrays: Mapping[str, Array]) -> None:
    """Writes a file for ``numpy.load``."""
    tensors = {}
    for name, x in arrays.items():
        dtype = x.dtype if x.dtype.type.__module__ == "numpy" else _wider(name, x.dtype)
        tensors[name] = Tensor(x.shape, dtype, functools.partial(blocks_of, x, range(x.ndim)))

    def open_streams() -> Generator[IO[bytes]]:
        with storage.replacing(path, "wb") as file, zipfile.ZipFile(file, "w") as archive:
            for name, x in tensors.items():
                header = {"descr": x.dtype.str, "fortran_order": False, "shape": x.shape}
                with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                    np.lib.format.write_array_header_1_0(member, header)
                    yield member

    _write_on_rank0(path.parent, tensors.values(), open_streams())


def _wider(name: str, dtype: np.dtype) -> np.dtype:
    if dtype.itemsize > 2:
        raise ValueError(f"export: the format has no dtype for {name!r}, a {dtype}; convert it.")
    return np.dtype(np.int8 if jnp.issubdtype(dtype, jnp.integer) else np.float32)


def _write_on_rank0(folder: Path, tensors: Iterable[Tensor], streams: Generator[IO[bytes]]) -> None:
    """Gathers and writes the values; if writing fails, all processes raise the error at the end.

    ``streams`` yields a stream for each tensor, and then commits the file. Only process 0 runs it.
    """
    errors: list[Exception] = []

    def prepare() -> None:
        storage.check_writable(folder)
        folder.mkdir(parents=True, exist_ok=True)

    def attempt(function: Callable[[Any], Any], argument: Any) -> Any:
        try:
            return function(argument) if jax.process_index() == 0 and not errors else None
        except (OSError, ValueError) as error:
            if jax.process_count() == 1:
                raise
            errors.append(error)  # the other processes already wait in the next collective
            return None

    def commit() -> None:
        if errors:
            raise errors[0]
        next(streams, None)

    run_on_rank0(prepare)
    try:
        with jax.set_mesh(None):
            for x in tensors:
                stream = attempt(next, streams)
                # All processes gather on this line: on CPUs, JAX 0.12 can hang in a collective
                # whose source locations differ between them.
                wanted = (block for block in x.blocks() if stream is not None)
                for data in to_file_bytes(wanted, x.dtype):
                    attempt(stream.write, data.data)
        run_on_rank0(commit)
    finally:
        with contextlib.suppress(OSError):  # closing an incomplete file may fail again
            streams.close()


def blocks_of(x: Array, axes: Sequence[int], index: Mapping[int, int] = {}) -> Iterator[np.ndarray]:
    """Yields ``x.transpose(axes)`` in blocks of rows on process 0; all processes must iterate.

    With an ``index`` in some dims, ``axes`` refers to the dims that remain.
    """
    ranges = {dim: (position, position + 1) for dim, position in index.items()}
    dims = [dim for dim in range(x.ndim) if dim not in index]
    nbytes = x.dtype.itemsize * math.prod(x.shape[dim] for dim in dims)
    if dims and nbytes > _BLOCK:
        row_dim = dims[axes[0]]
        for rows in block_bounds(x.shape[row_dim], nbytes):
            yield _gather(x, ranges | {row_dim: rows}).squeeze(tuple(index)).transpose(axes)
    elif index or not isinstance(x, jax.Array) or is_whole_on_cpu(x):
        yield _gather(x, ranges).squeeze(tuple(index)).transpose(axes)
    else:
        # JAX caches the host copy for the lifetime of the array object, so fetch through a
        # temporary array that shares the device buffers.
        buffers = [shard.data for shard in x.addressable_shards]
        same = jax.make_array_from_single_device_arrays(x.shape, x.sharding, buffers)
        yield to_host(same).transpose(axes)


def block_bounds(num_rows: int, nbytes: int) -> Iterator[tuple[int, int]]:
    """Yields the ``(start, stop)`` rows of each block of a tensor."""
    step = max(1, _BLOCK * num_rows // max(nbytes, 1))
    return ((start, min(start + step, num_rows)) for start in range(0, num_rows, step))


def host_copy(x: jax.Array, place: tuple[int, ...] = ()) -> np.ndarray:
    """Returns ``x[place]`` on the host of every process; ``place`` selects a layer or expert."""
    ranges = {dim: (position, position + 1) for dim, position in enumerate(place)}
    with jax.set_mesh(None):
        return _gather(x, ranges, for_all=True).reshape(x.shape[len(place) :])


def _gather(x: Array, ranges: Mapping[int, tuple[int, int]], for_all: bool = False) -> np.ndarray:
    """Gathers a ``(start, stop)`` in some dims on process 0 or on all, in at most one collective.

    Slicing ``x`` directly would make XLA gather the full array if such a dim is sharded.
    """
    box = tuple(slice(*ranges.get(dim, (0, size))) for dim, size in enumerate(x.shape))
    if not isinstance(x, jax.Array) or is_whole_on_cpu(x):
        return np.asarray(np.asarray(x)[box])
    block = np.zeros([part.stop - part.start for part in box], x.dtype)
    local_data = {shard.device: shard.data for shard in x.addressable_shards}
    indices: Any = x.sharding.devices_indices_map(x.shape)
    # Assign each shard's overlap with the box to the first device that holds it; replicas have
    # the same start indices (`corner`).
    holders, seen = set(), set()
    for device in sorted(indices, key=lambda device: (device.process_index, device.id)):
        shard = tuple(slice(*s.indices(n)) for s, n in zip(indices[device], x.shape, strict=True))
        in_block, in_shard = common_part(box, shard)
        part, corner = block[in_block], tuple(s.start for s in shard)
        if part.size and corner not in seen:
            seen.add(corner)
            if device in local_data:
                starts = np.array([s.start for s in in_shard], np.int32)
                part[...] = _slice_shard(local_data[device], starts, part.shape)
            holders.add(device.process_index)
    needs_others = is_global(x) and (for_all or holders != {0})
    return _merge_across_processes(block) if needs_others else block


@functools.partial(jax.jit, static_argnums=2)
def _slice_shard(shard: jax.Array, starts: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    return jax.lax.dynamic_slice(shard, list(starts), shape)


def _merge_across_processes(block: np.ndarray) -> np.ndarray:
    """Merges the blocks of all processes, of which only one has filled each element.

    The others have zeros there, so the sum of the bits as integers is exact for every dtype.
    """
    words = np.pad(block.reshape(-1).view(np.uint8), (0, -block.nbytes % 4)).view(np.uint32)
    mesh = Mesh(np.array(jax.devices()), "devices")
    first, *others = mesh.local_devices
    for start in range(0, words.size, _MAX_REDUCED_WORDS):
        row = words[None, start : start + _MAX_REDUCED_WORDS]
        rows = jax.make_array_from_single_device_arrays(
            (mesh.size, row.size),
            NamedSharding(mesh, PartitionSpec("devices")),
            [
                jax.device_put(row, first),
                *(jnp.zeros(row.shape, row.dtype, device=x) for x in others),
            ],
        )
        row[0] = jax.block_until_ready(_sum_rows(rows, mesh)).addressable_data(0)
    return words.view(np.uint8)[: block.nbytes].view(block.dtype).reshape(block.shape)


@functools.partial(jax.jit, static_argnums=1)
def _sum_rows(rows: jax.Array, mesh: Mesh) -> jax.Array:
    total = rows.sum(axis=0, dtype=rows.dtype)
    return jax.lax.with_sharding_constraint(total, NamedSharding(mesh, PartitionSpec()))
