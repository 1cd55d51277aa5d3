"""Secret random keys that are equal in all processes and are never stored."""

import hashlib
import itertools
import os

import numpy as np
import numpy.typing as npt

from jdml.sharding.host_arrays import broadcast_from_first


class SecretKeys:
    """Endless keys of 128 bits: SHAKE-256 of a counter and of 256 bits from the operating system.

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

    def __next__(self) -> npt.NDArray[np.uint32]:
        """uint32 ``[4]``."""
        keyed = self._hash.copy()
        keyed.update(next(self._numbers).to_bytes(8, "little"))
        return np.frombuffer(keyed.digest(16), np.uint32)
