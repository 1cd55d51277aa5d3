"""Stacks, joins and cuts tensors on the devices, for sources that a host cannot slice."""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jdml.weights.assembly import Assembly, Piece


def spread_over_devices(shape: Sequence[int], like: Any) -> NamedSharding:
    """Returns a sharding on the mesh of ``like``, with each axis on the first dim it divides."""
    remaining, axes = list(shape), [list[str]() for _ in shape]
    for axis, size in like.mesh.shape.items():
        dim = next((dim for dim, rest in enumerate(remaining) if rest % size == 0), None)
        if dim is not None:
            remaining[dim] //= size
            axes[dim].append(axis)
    return NamedSharding(like.mesh, PartitionSpec(*map(tuple, axes)))


def assemble_on_devices(
    assembly: Assembly, tensors: Mapping[str, jax.Array], target: jax.ShapeDtypeStruct
) -> jax.Array:
    """Returns the array that these tensors make up, in the shape and sharding of ``target``."""
    _, dims, stored, fusion, part = assembly

    def make_layer(tensors: Mapping[str, jax.Array], pieces: Sequence[Piece]) -> jax.Array:
        layer = tensors[pieces[0].old]
        if fusion is not None and part is not None:
            layer = layer[fusion.select(fusion.get_positions(part))]
        elif fusion is not None:
            positions = np.concatenate([fusion.get_positions(n) for n in range(len(pieces))])
            joined = jnp.concatenate([tensors[piece.old] for piece in pieces], fusion.dim)
            layer = joined.take(np.argsort(positions), fusion.dim)
        return layer.reshape(stored.split).transpose(stored.places)

    def assemble(tensors: Mapping[str, jax.Array]) -> jax.Array:
        layers = jnp.stack([make_layer(tensors, pieces) for pieces in assembly.layers.values()])
        stacked = layers.reshape((*(target.shape[dim] for dim in dims), *layers.shape[1:]))
        return jnp.moveaxis(stacked, range(len(dims)), dims)

    return jax.block_until_ready(jax.jit(assemble, out_shardings=target.sharding)(tensors))
