"""Loads a parameter from checkpoint tensors into a sharded array.

Each process reads only the slices that its devices hold. A ``Stored`` layout (see
``tensor_layout``) translates each shard of the parameter into slices of the tensors.

``stored.split`` is a tensor's shape with merged dims separated, such as [heads, head_dim, embed]
for [heads * head_dim, embed]. The parameter's leading dims may stack several tensors, one per layer
or expert. ``stored.places`` gives the position in ``split`` of each of its other dims.
"""

import math
from collections.abc import Hashable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

import jax
import numpy as np

from jdml.runtime.aligned_arrays import aligned_zeros
from jdml.weight_files.blocks import Index, common_part, covering_blocks
from jdml.weight_files.tensor_layout import Stored, sizes_of

Bounds = tuple[tuple[int, int], ...]
"""Start and stop in each dim."""

_REQUESTS = 8  # maximum number of concurrent requests to a bucket


class Sliceable[Name = str](Protocol):
    """Tensors by name that can be read in slices."""

    @property
    def is_in_bucket(self) -> bool:
        """Whether each ``read`` is a network request."""

    def read(self, name: Name, split: tuple[int, ...], index: Index, /) -> np.ndarray:
        """Reads a part of a tensor after reshaping it to ``split``."""


def read_parameter(checkpoint: Sliceable, stored: Stored, like: Any) -> jax.Array:
    """Reads a parameter with the shape, dtype and sharding of ``like``, padded with zeros.

    A shard that several devices hold is read only once. From a disk, the host reads one shard at a
    time. From a bucket, it reads all local shards together, because one request may serve several.
    """
    devices_by_shard = get_local_shards(like)
    if len(devices_by_shard) == 1:
        (part,) = read_slices(checkpoint, stored, list(devices_by_shard), like.dtype)
        # For a small array, this takes less time than `jax.device_put`.
        array = jax.make_array_from_callback(like.shape, like.sharding, lambda _: part)
        return array.block_until_ready()
    arrays = []
    read_groups = (
        [list(devices_by_shard)] if checkpoint.is_in_bucket else [[x] for x in devices_by_shard]
    )
    for shards in read_groups:
        for bounds, part in zip(
            shards, read_slices(checkpoint, stored, shards, like.dtype), strict=True
        ):
            arrays += [jax.device_put(part, device) for device in devices_by_shard[bounds]]
        jax.block_until_ready(arrays)  # so that the host memory can be freed
    return jax.make_array_from_single_device_arrays(like.shape, like.sharding, arrays)


def get_local_shards(like: Any) -> dict[Bounds, list[jax.Device]]:
    """The shards of this process, each with the devices that hold it."""
    found: dict[Bounds, list[jax.Device]] = {}
    for device, index in like.sharding.addressable_devices_indices_map(like.shape).items():
        bounds = tuple(part.indices(size)[:2] for part, size in zip(index, like.shape, strict=True))
        found.setdefault(bounds, []).append(device)
    return found


def read_slices(
    checkpoint: Sliceable, stored: Stored, shards: Sequence[Bounds], dtype: Any
) -> list[np.ndarray]:
    """Reads shards of a parameter to the host; elements beyond the stored shape are zero."""
    outs = [aligned_zeros(tuple(stop - start for start, stop in x), dtype) for x in shards]
    views = []
    for bounds, out in zip(shards, outs, strict=True):
        num_stacked = len(bounds) - len(stored.places)
        for local_index in np.ndindex(*out.shape[:num_stacked]):
            global_index = tuple(
                n + start for n, (start, _) in zip(local_index, bounds, strict=False)
            )
            views.append(
                (stored.name_at(global_index), bounds[num_stacked:], out[*local_index, ...])
            )
    read_into(checkpoint, stored, views)
    return outs


def read_into[Name: Hashable](
    checkpoint: Sliceable[Name], stored: Stored, views: Iterable[tuple[Name, Bounds, np.ndarray]]
) -> None:
    """Fills each view with the given bounds of the named tensor, both in the parameter's layout."""
    # For each tensor, the slices that are needed, and the views into which they go.
    targets: dict[Name, list[tuple[Index, np.ndarray]]] = {}
    for name, bounds, view in views:
        index = to_tensor_index(stored, bounds)
        if all(x.start < x.stop for x in index):  # otherwise the view is all padding
            targets.setdefault(name, []).append((index, _view_in_tensor_order(stored, view)))

    def copy(name: Name, block: Index) -> None:
        chunk = _read_block(checkpoint, name, stored, block)
        for index, view in targets[name]:
            in_view, in_chunk = common_part(index, block)
            view[in_view] = chunk[in_chunk]

    if checkpoint.is_in_bucket:
        with ThreadPoolExecutor(_REQUESTS) as pool:
            requests = (
                (name, block)
                for name, wanted in targets.items()
                for block in covering_blocks(stored.split, [index for index, _ in wanted])
            )
            list(pool.map(lambda request: copy(*request), requests))
    else:
        for name, wanted in targets.items():
            for index, _ in wanted:
                copy(name, index)


def to_tensor_index(stored: Stored, bounds: Bounds) -> Index:
    """Converts the bounds of a shard to an index into the tensor reshaped to ``stored.split``."""
    index = [slice(0, size) for size in stored.split]
    for dim, (start, stop) in zip(stored.places, bounds, strict=True):
        index[dim] = slice(min(start, stored.split[dim]), min(stop, stored.split[dim]))
    if stored.part is not None:
        dim, number = stored.part
        index[dim] = slice(number, number + 1)
    return tuple(index)


def _view_in_tensor_order(stored: Stored, part: np.ndarray) -> np.ndarray:
    """Returns a view of a shard with its dims in the order of ``stored.split``."""
    view = part.transpose(np.argsort(stored.places).tolist())
    return view if stored.part is None else np.expand_dims(view, stored.part[0])


def _read_block[Name](
    checkpoint: Sliceable[Name], name: Name, stored: Stored, index: Index
) -> np.ndarray:
    """Reads ``index`` from the tensor reshaped to ``stored.split``."""
    if stored.rows is None:
        return checkpoint.read(name, stored.split, index)
    # The parameter occupies only some of the tensor's ``total`` rows, from ``start`` on. These rows
    # may merge several dims, such as heads * head_dim. Only a slice of the first selects
    # consecutive rows, so the ``inner`` dims are read in full and sliced afterwards.
    (start, total), (_, *inner) = stored.rows, sizes_of(stored.dims[0])
    first, merged, size = index[0], 1 + len(inner), math.prod(inner)
    rows = slice(start + first.start * size, start + first.stop * size)
    piece = checkpoint.read(name, (total, *stored.split[merged:]), (rows, *index[merged:]))
    return piece.reshape(first.stop - first.start, *inner, *piece.shape[1:])[:, *index[1:merged]]
