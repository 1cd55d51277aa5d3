"""Turns the loaded arrays of one device into ordinary ones, which JAX moves where they are used."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from jdml.sharding.multihost.arrays import is_key
from jdml.sharding.platforms import platform
from jdml.weight_files.write_arrays import block_bounds, blocks_of


def to_uncommitted(x: jax.Array) -> jax.Array:
    """Returns an uncommitted copy. Only values from the host are uncommitted."""
    if is_key(x):
        bits = to_uncommitted(jax.random.key_data(x))
        return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(x))
    bounds = list(block_bounds(len(x), x.nbytes)) if x.ndim else []
    if len(bounds) <= 1 or platform() == "cpu":  # NumPy can use a CPU's array without a copy
        return jax.device_put(np.asarray(x))
    # The host may have no room for an array that stacks all layers.
    copy = jnp.zeros(x.shape, x.dtype)
    for (start, _), block in zip(bounds, blocks_of(x, range(x.ndim)), strict=True):
        copy = jax.block_until_ready(_write_rows(copy, block, start))
    return copy


@functools.partial(jax.jit, donate_argnums=0)
def _write_rows(array: jax.Array, rows: jax.Array, start: int) -> jax.Array:
    return jax.lax.dynamic_update_slice_in_dim(array, rows, start, 0)
