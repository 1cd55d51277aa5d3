"""Quantizes a pretrained kernel while it is read into its shards."""

from typing import Any

import jax
import numpy as np

from jdml.models.pretrained.folder import Folder
from jdml.models.pretrained.gguf_file import GGUFFile
from jdml.models.transformer.quantised import BLOCK, PER_BYTE, Quantised, encode, resized
from jdml.weight_files.read_shards import get_local_shards, read_slices
from jdml.weight_files.tensor_layout import Stored

Checkpoint = Folder | GGUFFile


def read_quantized(checkpoint: Checkpoint, stored: Stored, kernel: Quantised) -> None:
    """Fills an abstract kernel; only one tensor at a time is in float32."""
    dim, variables = kernel.dim, (kernel.codes, kernel.scales)
    likes: list[Any] = [variable.get_value() for variable in variables]
    widths = (PER_BYTE[kernel.format], BLOCK)
    # The smallest box of whole blocks from which the codes and scales of this process come.
    edges = np.array(
        [
            np.array(bounds) * np.array(resized((1,) * like.ndim, dim, width))[:, None]
            for like, width in zip(likes, widths, strict=True)
            for bounds in get_local_shards(like)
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
        tensor = read_slices(checkpoint, stored, [one + box[stacked:]], np.float32)[0][
            (0,) * stacked
        ]
        if not np.isfinite(tensor).all():
            name = stored.name_at(tuple(a for a, _ in one))
            raise ValueError(f"{checkpoint.where}: {name} is not finite, so it cannot be quantized")
        parts[0][place], parts[1][place] = encode(tensor, kernel.format, dim)
    for variable, like, part, width in zip(variables, likes, parts, widths, strict=True):
        first = resized(tuple(start), dim, start[dim] // width)
        arrays = []
        for bounds, devices in get_local_shards(like).items():
            index = tuple(slice(a - n, b - n) for (a, b), n in zip(bounds, first, strict=True))
            arrays += [jax.device_put(part[index], device) for device in devices]
        jax.block_until_ready(arrays)
        variable.set_value(
            jax.make_array_from_single_device_arrays(like.shape, like.sharding, arrays)
        )
