"""Secret random keys that are equal in all processes and are never stored, and their noise."""

import hashlib
import itertools
import os
from collections.abc import Sequence

import jax
import numpy as np
import numpy.typing as npt

from jdml.sharding.host_arrays import broadcast_from_first


class SecretKeys:
    """Keys of 128 bits: SHAKE-256 of a counter and of 256 bits from the operating system.

    Every process must create it at the same point of the program, and take as many keys. Process 0
    sends the secret over the job's own network, which is not encrypted.

    Args:
      purpose: Separates the keys of several uses of one ``insecure_seed``.
      insecure_seed: Replaces the secret, for tests.
    """

    def __init__(self, purpose: str, insecure_seed: int | None = None) -> None:
        if insecure_seed is None:
            drawn = np.frombuffer(os.urandom(32), np.uint8)
            secret = np.asarray(broadcast_from_first(drawn)).tobytes()
        else:
            secret = str(insecure_seed).encode()
        # A hash object cannot be pickled or deep-copied, so no copy can repeat the keys.
        self._hash = hashlib.shake_256(purpose.encode() + secret)
        self._numbers = itertools.count()

    def take(self, num_keys: int) -> npt.NDArray[np.uint32]:
        """New keys, uint32 ``[num_keys, 4]``."""
        keyed = self._hash.copy()
        keyed.update(next(self._numbers).to_bytes(8, "little"))
        return np.frombuffer(keyed.digest(16 * num_keys), np.uint32).reshape(num_keys, 4)


def normal_noise(secret: jax.Array, shapes: Sequence[jax.ShapeDtypeStruct]) -> list[jax.Array]:
    """Standard normal arrays of these shapes and shardings; array i has the key ``secret[i]``.

    A number is a function of its position in the whole array, so that shards get different numbers
    and replicas the same.
    """
    alike: dict[jax.ShapeDtypeStruct, list[int]] = {}
    for i, shape in enumerate(shapes):
        alike.setdefault(shape, []).append(i)
    found: dict[int, jax.Array] = {}
    for shape, numbers in alike.items():

        def draw(bits: jax.Array, x: jax.ShapeDtypeStruct = shape) -> jax.Array:
            key = jax.random.wrap_key_data(bits, impl="threefry4x32")
            noise = jax.random.normal(key, x.shape, x.dtype)
            return jax.lax.with_sharding_constraint(noise, x.sharding)

        # In a loop, because each copy of the generator takes half a second to compile.
        found.update(zip(numbers, jax.lax.map(draw, secret[np.array(numbers)]), strict=True))
    return [found[i] for i in range(len(shapes))]
