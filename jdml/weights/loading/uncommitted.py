"""Turns the loaded arrays of one device into ordinary ones, which JAX moves where they are used."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from jdml.sharding.multihost.arrays import is_key, is_whole_on_cpu
from jdml.weight_files.write_arrays import block_bounds, blocks_of


def uncommit_in_place(arrays: list[jax.Array]) -> None:
    """Replaces each array by an uncommitted one, so that they are never all in memory twice."""
    views = {}
    for index, array in enumerate(arrays):
        if not is_key(array) and is_whole_on_cpu(array):
            views[index] = np.asarray(array)
        else:
            arrays[index] = _to_uncommitted(array)
    # This copies no values, and one call takes a third of the time of a call per array.
    for index, array in jax.device_put(views).items():
        arrays[index] = array


def _to_uncommitted(x: jax.Array) -> jax.Array:
    """Returns an uncommitted copy. Only values from the host are uncommitted."""
    if is_key(x):
        bits = _to_uncommitted(jax.random.key_data(x))
        return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(x))
    bounds = list(block_bounds(len(x), x.nbytes)) if x.ndim else []
    if len(bounds) <= 1:
        return jax.device_put(np.asarray(x))
    # The host may have no room for an array that stacks all layers.
    copy = jnp.zeros(x.shape, x.dtype)
    for (start, _), block in zip(bounds, blocks_of(x, range(x.ndim)), strict=True):
        copy = jax.block_until_ready(_write_rows(copy, block, start))
    return copy


@functools.partial(jax.jit, donate_argnums=0)
def _write_rows(array: jax.Array, rows: jax.Array, start: int) -> jax.Array:
    return jax.lax.dynamic_update_slice_in_dim(array, rows, start, 0)
