"""The arithmetic of a round of SparseLoCo for one array, as pure functions without a mesh.

``sparse_loco`` calls them with the messages of a collective; independent jobs can call them with
messages that travel in any other way.
"""

import functools
from collections.abc import Iterable
from typing import Any

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.sparse_tiles import Shape, SparseTiles
from jdml.communicate.collectives.payloads import finite

Array = Any
"""An f32 array of NumPy or JAX."""
Sums = tuple[Array, Array]
"""For each element, the weighted sum of the changes, and the sum of the weights of its senders."""


def compress(
    change: jax.Array,
    residual: jax.Array,
    code: SparseTiles,
    decay: float,
    tile: Shape | None = None,
) -> tuple[jax.Array, jax.Array]:
    """One worker's message and new residual: ``e <- decay e + d``, ``s = C(e)``, ``e <- e - s``.

    Args:
      change: d, the anchor minus the worker's parameters.
      residual: e, f32, of the same shape. Elements that are not finite are reset to 0.
      code: C, the format of the message.
      decay: The factor for the residual, in [0, 1].
      tile: See :meth:`SparseTiles.encode`.
    """
    error = decay * residual + change.astype(jnp.float32)
    message = code.encode(error, tile)
    return message, finite(error - code.decode(message, error.shape, tile))


def merge(changes: Iterable[Array], weights: Iterable[float] | None = None) -> Array:
    """The weighted mean of each element over the workers that sent it; 0 if none did.

    All operations are element-wise, in f32 and in the order of ``changes``. With NumPy arrays they
    are those of IEEE 754, which give the same bits on every machine; XLA's depend on the hardware.

    Args:
      changes: At least one decoded message. An iterator keeps only one of them in memory.
      weights: A positive Python float for each change; by default all are 1.
    """
    pairs = ((s, 1.0) for s in changes) if weights is None else zip(changes, weights, strict=True)
    return mean_of(functools.reduce(lambda sums, pair: add(sums, *pair), pairs, (0.0, 0.0)))


def add(sums: Sums, change: Array, weight: float = 1.0) -> Sums:
    """Adds one decoded message to the sums of :func:`merge`."""
    return sums[0] + weight * change, sums[1] + weight * (change != 0).astype("float32")


def mean_of(sums: Sums) -> Array:
    """The result of :func:`merge`, from its sums."""
    total, senders = sums
    return total / (senders + (senders == 0).astype("float32"))
