"""Quantizes a pretrained kernel while it is read into its shards.

A quantized kernel consists of integer codes, and one scale per ``BLOCK`` weights along one dim.
Each process reads and quantizes only the region that its shards of these two arrays need.
"""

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
    """Fills the abstract codes and scales of ``kernel`` in place.

    Only one tensor (one layer or expert) is held in float32 at a time.
    """
    dim, variables = kernel.dim, (kernel.codes, kernel.scales)
    structs: list[Any] = [variable.get_value() for variable in variables]
    widths = (PER_BYTE[kernel.format], BLOCK)  # weights per element of the codes and of the scales
    # Find the bounding box of all local shards in kernel coordinates, rounded to whole blocks.
    edges = np.array(
        [
            np.array(bounds) * np.array(resized((1,) * struct.ndim, dim, width))[:, None]
            for struct, width in zip(structs, widths, strict=True)
            for bounds in get_local_shards(struct)
        ]
    )
    start, stop = edges[..., 0].min(axis=0), edges[..., 1].max(axis=0)
    start[dim], stop[dim] = start[dim] // BLOCK * BLOCK, -(-stop[dim] // BLOCK) * BLOCK
    box = tuple(zip(start.tolist(), stop.tolist(), strict=True))
    shape = tuple(b - a for a, b in box)
    parts = [
        np.empty(resized(shape, dim, shape[dim] // width), struct.dtype)
        for struct, width in zip(structs, widths, strict=True)
    ]
    # Read and quantize the box, one layer or expert at a time.
    stacked = len(box) - len(stored.places)
    for place in np.ndindex(*shape[:stacked]):
        stack_bounds = tuple((a + n, a + n + 1) for n, (a, _) in zip(place, box, strict=False))
        tensor = read_slices(checkpoint, stored, [stack_bounds + box[stacked:]], np.float32)[0][
            (0,) * stacked
        ]
        if not np.isfinite(tensor).all():
            name = stored.name_at(tuple(a for a, _ in stack_bounds))
            raise ValueError(f"{checkpoint.where}: {name} is not finite, so it cannot be quantized")
        parts[0][place], parts[1][place] = encode(tensor, kernel.format, dim)
    # Slice the local shards out of the box, and transfer them to their devices.
    for variable, struct, part, width in zip(variables, structs, parts, widths, strict=True):
        first = resized(tuple(start), dim, start[dim] // width)
        arrays = []
        for bounds, devices in get_local_shards(struct).items():
            index = tuple(slice(a - n, b - n) for (a, b), n in zip(bounds, first, strict=True))
            arrays += [jax.device_put(part[index], device) for device in devices]
        jax.block_until_ready(arrays)
        variable.set_value(
            jax.make_array_from_single_device_arrays(struct.shape, struct.sharding, arrays)
        )
