"""Generates secret random keys and Gaussian noise for DP-SGD.

Anyone who knows the keys can subtract the noise, so they come from the operating system's entropy
and are never stored. They are equal in all processes.
"""

import hashlib
import itertools
import os
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.scipy.special import ndtri

from jdml.runtime.hosts import join_launched_job
from jdml.sharding.multihost.arrays import broadcast_from_first
from jdml.tracing.components import group_by


class SecretKeys:
    """Keys of 128 bits: SHAKE-256 of a counter and of 256 bits from the operating system.

    Every process must create it at the same point of the program, and take the same number of keys.
    Process 0 sends the secret over the job's own network, which is not encrypted.

    Args:
      purpose: Separates the keys of several uses of one ``insecure_seed``.
      insecure_seed: Replaces the secret, for tests.
    """

    def __init__(self, purpose: str, insecure_seed: int | None = None) -> None:
        if insecure_seed is None:
            drawn = np.frombuffer(os.urandom(32), np.uint8)
            join_launched_job()
            secret = np.asarray(broadcast_from_first(drawn)).tobytes()
        else:
            secret = str(insecure_seed).encode()
        # A hash object cannot be pickled or deep-copied, so no copy can repeat the keys.
        self._hash = hashlib.shake_256(purpose.encode() + secret)
        self._numbers = itertools.count()

    def take(self, num_keys: int) -> npt.NDArray[np.uint32]:
        """Returns new keys, uint32 ``[num_keys, 4]``."""
        keyed = self._hash.copy()
        keyed.update(next(self._numbers).to_bytes(8, "little"))
        return np.frombuffer(keyed.digest(16 * num_keys), np.uint32).reshape(num_keys, 4)


def normal_from_bits(words: jax.Array, dtype: jax.typing.DTypeLike) -> jax.Array:
    """Converts random uint32 ``[..., 4]`` to standard normal values with the inverse CDF.

    Bounded noise leaks: an output beyond the bound proves that an example was used.
    ``jax.random.normal`` is bounded at 5.4 standard deviations, where that happens more often than
    δ allows. These values reach 12.9.
    """
    tail = jnp.zeros((), dtype)  # becomes uniform in [0, 1/2], with full precision also near 0
    for word in (words[..., 3], words[..., 2], words[..., 1], words[..., 0] >> 1):
        tail = (tail + word.astype(dtype)) * 2.0**-32
    negative = ndtri(jnp.maximum(tail, 2.0**-126))  # the smallest normal float32
    return jnp.where(words[..., 0] & 1, -negative, negative)


def normal_noise(secret: jax.Array, shapes: Sequence[jax.ShapeDtypeStruct]) -> list[jax.Array]:
    """Returns standard normal arrays with these shapes and shardings; array i uses ``secret[i]``.

    Each value depends on its index in the global array, so different shards get different noise and
    replicas get the same.
    """
    by_shape = group_by(range(len(shapes)), lambda i: shapes[i])
    arrays: dict[int, jax.Array] = {}
    for shape, indices in by_shape.items():

        def draw(bits: jax.Array, x: jax.ShapeDtypeStruct = shape) -> jax.Array:
            key = jax.random.wrap_key_data(bits, impl="threefry4x32")
            # split() returns all four words of a Threefry block; random.bits folds them into one.
            noise = normal_from_bits(jax.random.key_data(jax.random.split(key, x.shape)), x.dtype)
            return jax.lax.with_sharding_constraint(noise, x.sharding)

        # Loop over equal shapes, because each copy of the generator takes 0.5 s to compile.
        arrays.update(zip(indices, jax.lax.map(draw, secret[np.array(indices)]), strict=True))
    return [arrays[i] for i in range(len(shapes))]
