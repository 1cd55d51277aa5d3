"""Reads the local shards of an array that stacks, joins or cuts tensors, from a sliceable source.

A stacked array may be a large share of the model, so the host never holds one of its shards. It
reads a *batch* of layers for each local shard, and the devices copy these into their shards.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jdml.runtime.aligned_arrays import aligned_zeros
from jdml.weight_files.blocks import Index
from jdml.weight_files.read_shards import Bounds, get_local_shards, read_into
from jdml.weight_files.scales import ReadSlice, Shape
from jdml.weight_files.tensor_layout import sizes_of
from jdml.weights.assembly import Assembly, LayerIndex, without_dims

_BATCH_BYTES = 32 * 2**20
"""The size of a batch, for all local shards together, unless a single layer is larger."""


class _StoredLayers:
    """An array's layers in the source's layout, as tensors that are named by their indices."""

    def __init__(self, assembly: Assembly, read: ReadSlice, is_in_bucket: bool) -> None:
        self._assembly, self._read, self.is_in_bucket = assembly, read, is_in_bucket

    def read(self, layer: LayerIndex, split: Shape, index: Index) -> np.ndarray:
        """Returns ``index`` of a layer that is reshaped to ``split``."""
        pieces, (_, _, stored, fusion, part) = self._assembly.layers[layer], self._assembly
        if fusion is None:
            return self._read(pieces[0].old, split, index)
        # The model may split the fused dim, as into heads. Tensors are read with it merged.
        start = sum(len(sizes_of(dim)) for dim in stored.dims[: fusion.dim])
        stop = start + len(sizes_of(stored.dims[fusion.dim]))
        merged = fusion._replace(dim=start)
        positions = np.arange(stored.shape[fusion.dim]).reshape(split[start:stop])
        wanted = positions[index[start:stop]].ravel()

        def take(name: str, size: int, taken: np.ndarray) -> np.ndarray:
            covering = slice(int(taken[0]), int(taken[-1]) + 1)
            shape = (*split[:start], size, *split[stop:])
            values = self._read(name, shape, (*index[:start], covering, *index[stop:]))
            return values[merged.select(taken - covering.start)]

        sizes = [entry.stop - entry.start for entry in index]
        if part is not None:
            taken = fusion.get_positions(part)[wanted]
            return take(pieces[0].old, sum(fusion.sizes), taken).reshape(sizes)
        joined = None
        for number, piece in enumerate(pieces):
            _, places, taken = np.intersect1d(wanted, fusion.get_positions(number), True, True)
            if len(taken):
                values = take(piece.old, fusion.sizes[number], taken)
                if joined is None:
                    joined = np.empty((*sizes[:start], len(wanted), *sizes[stop:]), values.dtype)
                joined[merged.select(places)] = values
        assert joined is not None
        return joined.reshape(sizes)


def read_assembled_shards(
    assembly: Assembly, target: Any, read: ReadSlice, is_in_bucket: bool
) -> jax.Array:
    """Returns the array with the shape, dtype and sharding of ``target``.

    Args:
      assembly: How tensors make up the array.
      target: A ``jax.ShapeDtypeStruct`` with a ``NamedSharding``.
      read: Reads a slice of a tensor in the target's dtype.
      is_in_bucket: Whether each ``read`` is a network request.
    """
    layers = _StoredLayers(assembly, read, is_in_bucket)
    shard_shape = target.sharding.shard_shape(target.shape)
    batch_shape = _choose_batch_shape(shard_shape, assembly.stacked_dims, target)
    counts = [size // max(step, 1) for size, step in zip(shard_shape, batch_shape, strict=True)]
    read_batch = functools.partial(_read_batch, layers, assembly, target, batch_shape)
    if batch_shape == shard_shape:
        return read_batch((0,) * len(shard_shape))
    array = jnp.zeros(target.shape, target.dtype, device=target.sharding)
    for position in np.ndindex(*counts):
        offsets = np.multiply(position, batch_shape, dtype=np.int32)
        update = _make_update(target.sharding)
        array = jax.block_until_ready(update(array, read_batch(offsets.tolist()), offsets))
    return array


def _choose_batch_shape(shard_shape: Shape, stacked_dims: Sequence[int], target: Any) -> Shape:
    """Returns the largest shape within ``_BATCH_BYTES`` that tiles a shard with whole layers."""
    shape = list(shard_shape)
    max_size = _BATCH_BYTES // (target.dtype.itemsize * len(get_local_shards(target)))
    for dim in stacked_dims:
        while shape[dim] > 1 and (math.prod(shape) > max_size or shard_shape[dim] % shape[dim]):
            shape[dim] -= 1
    return tuple(shape)


def _read_batch(
    layers: _StoredLayers, assembly: Assembly, target: Any, shape: Shape, offsets: Sequence[int]
) -> jax.Array:
    """Returns an array whose shards are the parts of the target's shards at these offsets."""
    dims = assembly.stacked_dims
    devices_by_shard = get_local_shards(target)
    batches = {bounds: aligned_zeros(shape, target.dtype) for bounds in devices_by_shard}
    views: list[tuple[LayerIndex, Bounds, np.ndarray]] = []
    for bounds, batch in batches.items():
        first_layer = [bounds[dim][0] + offsets[dim] for dim in dims]
        by_layer = np.moveaxis(batch, dims, range(len(dims)))
        for index in np.ndindex(*by_layer.shape[: len(dims)]):
            layer = tuple(first + n for first, n in zip(first_layer, index, strict=True))
            views.append((layer, without_dims(bounds, dims), by_layer[*index, ...]))
    read_into(layers, assembly.stored, views)
    arrays = []
    for bounds, devices in devices_by_shard.items():
        arrays += [jax.device_put(batches[bounds], device) for device in devices]
    global_shape = list(target.shape)
    for dim in dims:
        global_shape[dim] //= target.sharding.shard_shape(target.shape)[dim] // shape[dim]
    jax.block_until_ready(arrays)  # so that the host memory can be freed
    return jax.make_array_from_single_device_arrays(tuple(global_shape), target.sharding, arrays)


@functools.lru_cache(16)
def _make_update(sharding: NamedSharding) -> Callable[..., jax.Array]:
    """Returns a function that writes each shard of a batch into that of an array, in place."""
    update = jax.shard_map(
        lambda shard, batch, offsets: jax.lax.dynamic_update_slice(shard, batch, list(offsets)),
        mesh=sharding.mesh,
        in_specs=(sharding.spec, sharding.spec, PartitionSpec()),
        out_specs=sharding.spec,
    )
    return jax.jit(update, out_shardings=sharding, donate_argnums=0)
