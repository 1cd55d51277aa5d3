"""Computes a slice of a random array without generating the full array.

JAX's default generator, partitionable Threefry, hashes the key with the flat index of each element.
This module repeats that computation for selected indices, so that a micro-batch gets the same
random numbers as its examples would get in the global batch.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn
from jax.extend.random import threefry2x32_p

from jdml._internals.equations import get_primitive_name


def is_threefry(key: Any) -> bool:
    """Checks whether a key, or its abstract value, uses the Threefry generator."""
    return key.dtype.name == "key<fry>"


def hashes_indices(key: Any) -> bool:
    """Whether :func:`random_bits_for_rows` works for a key or its type."""
    return is_threefry(key) and jax.threefry_partitionable.value


def random_bits_for_rows(
    equation: JaxprEqn, key: jax.Array, whole: Sequence[int], indices: Mapping[int, jax.Array]
) -> jax.Array:
    """Returns selected entries of the result of a random equation.

    Args:
      equation: A ``random_bits`` or ``random_split`` equation.
      key: A key, or an array of keys, whose dims become the leading dims of the result.
      whole: The shape of the full result for one key.
      indices: Maps dims of ``whole`` to the uint32 indices to select. Other dims are computed in
        full.
    """
    shape = tuple(len(indices[dim]) if dim in indices else n for dim, n in enumerate(whole))
    # The barrier makes the key's two 32-bit words depend on the indices, so that a pipelined layer
    # takes the key as its input and not two scalars.
    words, indices = jax.lax.optimization_barrier((jax.random.key_data(key), dict(indices)))
    # Build each element's 64-bit flat index as two uint32 words, one dim at a time.
    high = low = jnp.zeros((), jnp.uint32)
    for dim, size in enumerate(map(np.uint32, whole)):
        index = indices[dim] if dim in indices else jax.lax.iota(jnp.uint32, whole[dim])
        high, before = high[..., None], low[..., None]
        index = jax.lax.expand_dims(index, range(dim))
        low = before * size + index
        if math.prod(whole[: dim + 1]) > 2**32:  # the flat index needs its second word
            high = high * size + jax.lax.mulhi(before, size) + (low < index).astype(jnp.uint32)
    high |= low & 0  # on CPUs, threefry fails under a vmap of the low word alone
    # The key's words are not broadcast: the hash is a loop on CPUs, which would carry them in full.
    words = words.reshape(*key.shape, *[1] * len(shape), 2) if key.ndim else words
    high, low = (jnp.broadcast_to(x, (*key.shape, *shape)) for x in (high, low))
    first, second = threefry2x32_p.bind(words[..., 0], words[..., 1], high, low)
    if get_primitive_name(equation) == "random_split":
        return jax.random.wrap_key_data(jnp.stack([first, second], -1), impl="threefry2x32")
    dtype = np.dtype(f"uint{equation.params['bit_width']}")
    if dtype.itemsize == 8:
        return first.astype(dtype) << 32 | second.astype(dtype)
    return (first ^ second).astype(dtype)
