"""Building blocks of compressed collectives: sending, chunking and decoding payloads.

A payload is the output of a codec: a pytree of arrays, such as codes and scales, with one row per
message. Its arrays are packed into one buffer, so that a single collective sends them all.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.base import Codec, Payload, fill_up, sum_rows
from jdml.communicate.codecs.block_codes import BlockCodes
from jdml.communicate.codecs.packing import pack, unpack
from jdml.communicate.codecs.plain import Identity
from jdml.communicate.tiles import LANES, InTiles
from jdml.communicate.transport import Axis as Axis
from jdml.communicate.transport import (
    gather_by_shifts,
    gather_rows,
    gathers_by_swap,
    in_worker_order,
    permute,
    scatter_rows,
    swap,
    worth_duplex,
)
from jdml.communicate.wire import mark_varying
from jdml.sharding.constrain import automatic_axes
from jdml.sharding.platforms import platform

TILE = 8 * LANES
"""Number of elements in an f32 tile of a TPU."""


@dataclasses.dataclass(frozen=True)
class Uncompressed(Identity):
    """The codec for ``codec=None``: the payload has the original values, in their own dtype."""

    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> jax.Array:
        del key
        return rows


def scatter(payload: Payload, axis: Axis) -> Payload:
    """Sends row k to worker k; returns the received rows, in the order of the senders."""
    return carried(payload, lambda x: scatter_rows(x, axis))


def gather(payload: Payload, axis: Axis) -> Payload:
    """All-gathers the workers' rows; the result is replicated in JAX's types."""
    if automatic_axes():
        return carried(payload, lambda x: gather_by_shifts(x, axis))
    if not _needs_packing(payload):
        return jax.tree.map(lambda x: gather_rows(x, axis), payload)
    packed = mark_varying(pack(payload), axis)
    if not gathers_by_swap(packed, axis):
        return unpack(gather_rows(packed, axis), payload)
    # Each array is concatenated after unpacking. XLA then cancels the concatenation against the
    # slices of a decoder that reads row by row, and both messages are decoded where they are.
    packed = jax.lax.optimization_barrier(packed)
    own, other = unpack(packed, payload), unpack(swap(packed, axis), payload)
    return jax.tree.map(lambda a, b: in_worker_order(a, b, axis), own, other)


def send(payload: Payload, axis: Axis, pairs: Sequence[tuple[int, int]]) -> Payload:
    """Sends from the source to the target of each pair; all other workers get zeros."""
    return carried(payload, lambda x: permute(x, axis, pairs))


def carried(payload: Payload, collective: Callable[[jax.Array], jax.Array]) -> Payload:
    """Packs ``payload`` into one array, applies ``collective``, and unpacks the result.

    The result may have a different number of rows.
    """
    if not _needs_packing(payload):
        return jax.tree.map(collective, payload)
    return unpack(collective(pack(payload)), payload)


def _needs_packing(payload: Payload) -> bool:
    """A single array of 32-bit words needs none, because collectives do not widen it."""
    leaves = jax.tree.leaves(payload)
    return len(leaves) != 1 or leaves[0].dtype.itemsize < 4


def sum_scattered(rows: jax.Array, axis: Axis) -> jax.Array:
    """Exact reduce-scatter: worker k gets the sum of all workers' row k, ``[1, ...]``.

    On TPU, XLA replaces a reduce-scatter by an all-reduce, which sends twice as many bytes, unless
    it is along the outer dim of an array of whole tiles (v5e, libtpu 0.0.42 and 0.0.51). Between
    CPU processes, Gloo's reduce-scatter takes two to three times as long as an all-to-all.
    """
    num_rows, length = rows.shape[0], math.prod(rows.shape[1:])
    if worth_duplex(rows, num_rows) or automatic_axes():
        return sum_rows(scatter_rows(rows, axis))[None]
    flat = rows.reshape(num_rows, length)
    if platform() == "tpu":
        flat = fill_up(flat, length + -length % TILE, "zeros")
    if flat.shape[1] % TILE == 0:
        flat = flat.reshape(num_rows, -1, LANES)
    total = jax.lax.psum_scatter(flat, axis, tiled=True)
    return total.reshape(1, -1)[:, :length].reshape(1, *rows.shape[1:])


def in_chunks(vector: jax.Array, num_chunks: int, codec: Codec) -> jax.Array:
    """Splits a vector into rows ``[num_chunks, length, ...]``, padded with zeros for the codec."""
    chunk_length = -(-len(vector) // num_chunks)  # rounded up
    fill = num_chunks * codec.padded_length(chunk_length) - len(vector)
    if fill:
        vector = jnp.concatenate([vector, jnp.zeros((fill, *vector.shape[1:]), vector.dtype)])
    return vector.reshape(num_chunks, -1, *vector.shape[1:])


def in_one(chunks: jax.Array, like: jax.Array) -> jax.Array:
    """The inverse of :func:`in_chunks`; returns a vector with the length of ``like``."""
    return chunks.reshape(-1, *like.shape[1:])[: len(like)]


def mask_rows(mask: jax.Array, rows: jax.Array) -> jax.Array:
    """Reshapes a bool mask ``[num_rows]`` so that it broadcasts with ``rows [num_rows, ...]``."""
    return mask.reshape(-1, *[1] * (rows.ndim - 1))


def store_for[T](codec: Codec, keeps_error: bool) -> Callable[[T], T]:
    """Returns the barrier to put before and after an encoder, which may be the identity.

    A barrier keeps XLA from fusing an array into each of its users. That would compute it several
    times, perhaps with different rounding, so a compression error would not be that of the payload.
    A block-wise quantizer without error feedback tolerates this, and a GPU then runs fewer kernels.
    """
    if platform() == "gpu" and not keeps_error and isinstance(_untiled(codec), BlockCodes):
        return lambda x: x
    return jax.lax.optimization_barrier


def _untiled(codec: Codec) -> Codec:
    return codec.codec if isinstance(codec, InTiles) else codec


def decoded(codec: Codec, payload: Payload, length: int) -> jax.Array:
    """Calls ``codec.decode_rows``, and prevents slow fusions with the consumers of the result.

    Codes below 8 bits decode to a concatenation. If XLA's CPU back end fuses it with a slice, it
    takes five times as long, in which the links between processes are idle.
    """
    rows = codec.decode_rows(payload, length)
    inner = _untiled(codec)
    if isinstance(inner, BlockCodes) and inner.width < 8 and worth_duplex(rows):
        return jax.lax.optimization_barrier(rows)
    return rows


def sum_decoded(codec: Codec, payload: Payload, length: int, divisor: int = 1) -> jax.Array:
    """The sum of the decoded rows, divided by ``divisor``, f32 ``[length]``; saves memory."""
    # Use the codec's decode_sum if it overrides the default. Otherwise decode one row at a time.
    if type(_untiled(codec)).decode_sum is not Codec.decode_sum:
        return codec.decode_sum(payload, length, divisor)

    def row(k: int | jax.Array) -> jax.Array:
        one = jax.tree.map(lambda x: jax.lax.dynamic_slice_in_dim(x, k, 1), payload)
        return codec.decode_rows(one, length)[0]

    num_rows = jax.tree.leaves(payload)[0].shape[0]
    if num_rows > 32:
        total = jax.lax.fori_loop(1, num_rows, lambda k, total: total + row(k), row(0))
    else:
        total = row(0)
        for k in range(1, num_rows):
            total = total + row(k)
    return total if divisor == 1 else total / divisor


def key_of(key: jax.Array | None, *numbers: int | jax.Array) -> jax.Array | None:
    """Derives a random key from ``key`` for a tuple of numbers; returns None for None."""
    for number in numbers:
        key = None if key is None else jax.random.fold_in(key, number)
    return key
