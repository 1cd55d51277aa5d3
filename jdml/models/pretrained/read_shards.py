"""Reads the tensors of one parameter into its shards; each process reads only what it holds."""

import itertools
import math
from typing import Any, Protocol

import jax
import numpy as np

from jdml.models.pretrained.folder import Folder
from jdml.models.pretrained.gguf_file import GGUFFile
from jdml.models.pretrained.stored import Stored, sizes_of
from jdml.models.transformer.quantised import BLOCK, PER_BYTE, Quantised, encode, resized
from jdml.sharding.host_arrays import aligned_zeros

Checkpoint = Folder | GGUFFile
Bounds = tuple[tuple[int, int], ...]
"""Start and stop in each dim."""


class Sliceable(Protocol):
    """Tensors by name, such as those of a :data:`Checkpoint`."""

    def read(self, name: str, split: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        """Reads a part of a tensor after reshaping it to ``split``."""


def read_parameter(checkpoint: Sliceable, stored: Stored, like: Any) -> jax.Array:
    """A parameter with the shape, dtype and sharding of ``like``, padded with zeros.

    A part that several devices hold is read only once.
    """
    arrays = []
    for bounds, devices in _holders(like).items():
        part = _read(checkpoint, stored, bounds, like.dtype)
        arrays += [jax.device_put(part, device) for device in devices]
        jax.block_until_ready(arrays)  # so that the host memory can be freed
    return jax.make_array_from_single_device_arrays(like.shape, like.sharding, arrays)


def read_quantised(checkpoint: Checkpoint, stored: Stored, kernel: Quantised) -> None:
    """Fills an abstract kernel; only one tensor at a time is in float32."""
    dim, variables = kernel.dim, (kernel.codes, kernel.scales)
    likes: list[Any] = [variable.get_value() for variable in variables]
    widths = (PER_BYTE[kernel.format], BLOCK)
    # The smallest box of whole blocks from which the codes and scales of this process come.
    edges = np.array(
        [
            np.array(bounds) * np.array(resized((1,) * like.ndim, dim, width))[:, None]
            for like, width in zip(likes, widths, strict=True)
            for bounds in _holders(like)
        ]
    )
    start, stop = edges[..., 0].min(axis=0), edges[..., 1].max(axis=0)
    start[dim], stop[dim] = start[dim] // BLOCK * BLOCK, -(-stop[dim] // BLOCK) * BLOCK
    box = tuple(zip(start.tolist(), stop.tolist(), strict=True))
    shape = tuple(b - a for a, b in box)
    parts = [
        np.empty(resized(shape, dim, shape[dim] // width), like.dtype)
        for like, width in zip(likes, widths, strict=True)
    ]
    stacked = len(box) - len(stored.places)
    for place in np.ndindex(*shape[:stacked]):
        one = tuple((a + n, a + n + 1) for n, (a, _) in zip(place, box, strict=False))
        tensor = _read(checkpoint, stored, one + box[stacked:], np.float32)[(0,) * stacked]
        if not np.isfinite(tensor).all():
            name = stored.name_at(tuple(a for a, _ in one))
            raise ValueError(f"{checkpoint.where}: {name} is not finite, so it cannot be quantized")
        parts[0][place], parts[1][place] = encode(tensor, kernel.format, dim)
    for variable, like, part, width in zip(variables, likes, parts, widths, strict=True):
        first = resized(tuple(start), dim, start[dim] // width)
        arrays = []
        for bounds, devices in _holders(like).items():
            index = tuple(slice(a - n, b - n) for (a, b), n in zip(bounds, first, strict=True))
            arrays += [jax.device_put(part[index], device) for device in devices]
        jax.block_until_ready(arrays)
        variable.set_value(
            jax.make_array_from_single_device_arrays(like.shape, like.sharding, arrays)
        )


def _holders(like: Any) -> dict[Bounds, list[jax.Device]]:
    """The shards of this process, each with the devices that hold it."""
    found: dict[Bounds, list[jax.Device]] = {}
    for device, index in like.sharding.addressable_devices_indices_map(like.shape).items():
        bounds = tuple(part.indices(size)[:2] for part, size in zip(index, like.shape, strict=True))
        found.setdefault(bounds, []).append(device)
    return found


def _read(checkpoint: Sliceable, stored: Stored, bounds: Bounds, dtype: Any) -> np.ndarray:
    """Reads a part of a parameter, one tensor after the other; zeros lie beyond the tensors."""
    out = aligned_zeros(tuple(stop - start for start, stop in bounds), dtype)
    places, split = stored.places, stored.split
    stacked = len(bounds) - len(places)
    inside: list[slice] = [slice(0, size) for size in split]
    for dim, (start, stop) in zip(places, bounds[stacked:], strict=True):
        inside[dim] = slice(min(start, split[dim]), min(stop, split[dim]))
    left = list(range(len(split)))
    if stored.part is not None:
        dim, number = stored.part
        inside[dim] = slice(number, number + 1)
        left.remove(dim)
    order = [left.index(dim) for dim in places]
    for place in itertools.product(*(range(*both) for both in bounds[:stacked])):
        piece = _piece(checkpoint, stored.name_at(place), stored, inside)
        if stored.part is not None:
            piece = piece.squeeze(stored.part[0])
        piece = piece.transpose(order)
        own = tuple(n - start for n, (start, _) in zip(place, bounds, strict=False))
        index: Any = (*own, *map(slice, piece.shape))
        out[index] = piece
    return out


def _piece(checkpoint: Sliceable, name: str, stored: Stored, index: list[slice]) -> np.ndarray:
    """A slice of the tensor, with the dims of ``stored.split``."""
    if stored.rows is None:
        return checkpoint.read(name, stored.split, tuple(index))
    # Only the first of the merged dims selects consecutive rows; the others are cut afterwards.
    (start, total), (_, *inner) = stored.rows, sizes_of(stored.dims[0])
    first, merged, size = index[0], 1 + len(inner), math.prod(inner)
    rows = slice(start + first.start * size, start + first.stop * size)
    piece = checkpoint.read(name, (total, *stored.split[merged:]), (rows, *index[merged:]))
    return piece.reshape(first.stop - first.start, *inner, *piece.shape[1:])[:, *index[1:merged]]
