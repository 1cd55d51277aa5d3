"""The assignment of positions to devices: contiguous, or in zig-zag order.

In causal attention, position p attends to p + 1 keys. With contiguous shards on K devices, the last
device therefore has 2K − 1 times the work of the first one. In *zig-zag* order the sequence is
split into 2K chunks, and device i holds chunks i and 2K − 1 − i, an early and a late one, so that
all devices have equal work. For K = 4:

    device        0    1    2    3
    chunks       0 7  1 6  2 5  3 4

Embedding, norms, feed-forward layers and the mean loss do not depend on the order of positions, so
the whole model can run in zig-zag order. Tokens, targets and masks are reordered once (``zigzag``).
Only rotary angles and the causal mask need the original positions (``positions``).

Reference: Llama Team, "The Llama 3 Herd of Models", 2024, section 3.3.2 (2K chunks, one from each
end).
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

Order = Literal["contiguous", "zigzag"]
ORDERS = ("contiguous", "zigzag")


def zigzag(x: Any, axis_size: int, dim: int = 1) -> Any:
    """Puts a dim of positions into zig-zag order.

    Shift targets before the reordering: ``inputs, targets = zigzag(tokens[:, :-1], k),
    zigzag(tokens[:, 1:], k)``. With ``axis_size`` 1 the order does not change.

    Args:
      x: NumPy or JAX array, such as tokens [batch, seq], targets or a mask.
      axis_size: K, the size of the mesh axis that shards the sequence.
      dim: the dim of the positions.

    Raises:
      ValueError: the dim is not a multiple of 2K (of 1 for K = 1).
    """
    sources = _sources(x.shape[dim], axis_size)
    return x if axis_size == 1 else x.take(sources, axis=dim)


def unzigzag(x: Any, axis_size: int, dim: int = 1) -> Any:
    """The inverse of ``zigzag``: restores the order of the text."""
    sources = _sources(x.shape[dim], axis_size)
    return x if axis_size == 1 else x.take(np.argsort(sources), axis=dim)


def positions(length: int, axis_size: int, order: Order) -> jax.Array:
    """The original position of each element in this order, int32 [length].

    It is computed from an iota, so that with a sharded result each device only computes its own
    shard.
    """
    place = jnp.arange(length, dtype=jnp.int32)
    check_divides(length, axis_size, order)
    if order == "contiguous" or axis_size == 1:
        return place
    chunk = length // (2 * axis_size)
    number, within = place // chunk, place % chunk
    device, is_late = number // 2, number % 2 == 1
    return jnp.where(is_late, 2 * axis_size - 1 - device, device) * chunk + within


def places_in_segments(segment_ids: jax.Array, axis_size: int) -> jax.Array:
    """The position of each token within its segment, int32, shaped like ``segment_ids``.

    Args:
      segment_ids: integers [batch, seq]; tokens of a segment are consecutive in the text.
      axis_size: K, the size of the mesh axis for which they are in zig-zag order; 1 for the order
        of the text.
    """
    ids = unzigzag(segment_ids, axis_size)
    place = jnp.arange(ids.shape[1], dtype=jnp.int32)
    begins = jnp.concatenate([jnp.ones_like(ids[:, :1], bool), ids[:, 1:] != ids[:, :-1]], axis=1)
    first = jax.lax.cummax(jnp.where(begins, place, 0), axis=1)
    return zigzag(place - first, axis_size)


def chunk_places(axis_size: int, order: Order) -> np.ndarray:
    """The index of each chunk of the text in the concatenation of all devices' shards.

    Returns int32 [num_chunks], for K chunks in contiguous order and 2K in zig-zag order.
    """
    if order == "contiguous":
        return np.arange(axis_size, dtype=np.int32)
    early = 2 * np.arange(axis_size, dtype=np.int32)
    return np.concatenate([early, early[::-1] + 1])


def check_divides(length: int, axis_size: int, order: Order) -> None:
    """Raises ``ValueError`` unless all devices get equal chunks."""
    parts = 2 * axis_size if order == "zigzag" and axis_size > 1 else axis_size
    if length % parts or length < 1:
        below, above = length // parts * parts, -(-length // parts) * parts
        nearest = f"{below} or {above}" if below else f"{above or parts}"
        why = f"2 × {axis_size} chunks" if parts > axis_size else f"{axis_size} parts"
        raise ValueError(
            f"a sequence of {length} positions in {order} order over an axis of size {axis_size} "
            f"cannot be split into {why} of equal length; the nearest lengths are {nearest}"
        )


def _sources(length: int, axis_size: int) -> np.ndarray:
    """Returns the indices that gather a sequence into zig-zag order."""
    check_divides(length, axis_size, "zigzag")
    places = np.arange(length)
    if axis_size == 1:
        return places
    return places.reshape(2 * axis_size, -1)[np.argsort(chunk_places(axis_size, "zigzag"))].ravel()
