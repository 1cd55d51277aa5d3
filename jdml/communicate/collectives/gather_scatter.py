"""Collectives that split or join arrays: all-gather, all-to-all and reduce-scatter.

Each collective optionally compresses its messages with a codec. In the formulas, K is the number of
workers and ``C(x)`` is ``x`` after encoding and decoding. Internally, a *row* is the flattened data
that one worker sends to another.

Each collective defines ``exchange(rows, encoder, key) -> (received rows, compression error)``.
``exchange_rows`` converts the leaves to rows and back, and handles error feedback, other mesh axes
and the ``Derivative``.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.communicate.buckets import widen
from jdml.communicate.codecs.base import Codec, Payload, finite
from jdml.communicate.collectives.derivatives import Derivative, ResultType
from jdml.communicate.collectives.payloads import (
    Axis,
    Uncompressed,
    carried,
    decoded,
    gather,
    key_of,
    mask_rows,
    scatter,
    store_for,
    sum_scattered,
)
from jdml.communicate.collectives.rows import exchange_rows
from jdml.communicate.compression import Compression
from jdml.communicate.transport import scatter_to_others, with_own_row, worth_duplex
from jdml.communicate.wire import mark_varying, varies


def all_gather(
    x: PyTree,
    axis: Axis,
    codec: Compression = None,
    *,
    dim: int = 0,
    key: jax.Array | None = None,
    residual: PyTree | None = None,
    to: ResultType = "invarying",
) -> PyTree:
    """Concatenates the workers' ``x`` along ``dim``; for use inside ``shard_map``.

    ``y = (C(x_1), ..., C(x_K))`` is bit-identical on all workers, because each worker also uses the
    decoded version of its own array. This is the pull of a sharded parameter server.

    Derivatives and other mesh axes are handled as in :func:`~jdml.communicate.all_reduce_mean`.

    Args:
      x: Float array or pytree of them, each ``[..., n, ...]``, as each device holds them.
      axis: Name of the worker axis, or names of several, bound by the surrounding ``shard_map``.
      codec: ``None`` for no compression, a codec, or ``error_feedback(codec)``.
      dim: The dim of every leaf along which the arrays are concatenated.
      key: PRNG key, the same on every worker; needed by codecs that draw random numbers.
      residual: With ``error_feedback``: f32, shaped like ``x``, per worker.
      to: The type of the result over ``axis``. With ``"varying"``, the backward pass is a
        reduce-scatter with the codec.

    Returns:
      Leaves ``[..., K n, ...]`` in the dtypes of ``x``. With ``residual``: ``(leaves, residual)``,
      where the residual is the compression error of this worker's ``x``.

    Raises:
      ValueError: a leaf is not floating or has no such dim, the axis is not bound, the codec has no
        payload (a reducer), or an argument is missing.

    Bytes each of K workers sends: ``(K-1) c``, where c is the payload of its own ``x``; without a
    codec, the size of ``x`` in its own dtype.
    """

    def exchange(
        rows: jax.Array, encoder: Codec, key: jax.Array | None
    ) -> tuple[jax.Array, jax.Array]:
        me, length = jax.lax.axis_index(axis), rows.shape[1]
        rows = jax.lax.optimization_barrier(rows)
        payload = jax.lax.optimization_barrier(encoder.encode_rows(rows, key_of(key, me)))
        gathered = decoded(encoder, gather(payload, axis), length)
        return gathered, finite(rows - encoder.decode_rows(payload, length))

    def exact(leaf: jax.Array) -> jax.Array:
        leaf = mark_varying(leaf, axis)
        result_type = to if varies(leaf, axis) else "varying"  # JAX's name for no change of type
        return jax.lax.all_gather(leaf, axis, axis=dim, tiled=True, to=result_type)

    def transpose(cotangents: PyTree, key: jax.Array | None) -> PyTree:
        means = reduce_scatter_mean(cotangents, axis, codec, dim=dim, key=key)
        return jax.tree.map(lambda mean: mean * jax.lax.axis_size(axis), means)

    derivative = Derivative(exact, transpose, to)
    return exchange_rows(
        "all_gather", x, axis, codec, key, residual, exchange, derivative, join=dim
    )


def all_to_all(
    x: PyTree,
    axis: Axis,
    codec: Compression = None,
    *,
    split_dim: int = 0,
    join_dim: int = 0,
    key: jax.Array | None = None,
    residual: PyTree | None = None,
) -> PyTree:
    """Sends chunk k of every worker's ``x`` to worker k; for use inside ``shard_map``.

    ``y_k = (C(x_1[k]), ..., x_k[k], ..., C(x_K[k]))``, in the order of the workers. The chunk that
    a worker keeps is not compressed.

    Args:
      x: Float array or pytree of them, split into K chunks along ``split_dim``, as each device
        holds them.
      axis: Name of the worker axis, or names of several, bound by the surrounding ``shard_map``.
      codec: ``None`` for no compression, a codec, or ``error_feedback(codec)``.
      split_dim: The dim of every leaf that is split.
      join_dim: The dim along which the received chunks are concatenated.
      key: PRNG key, the same on every worker; needed by codecs that draw random numbers.
      residual: With ``error_feedback``: f32, shaped like ``x``, per worker.

    Returns:
      Leaves in the dtypes of ``x``, varying over ``axis``; with ``residual``: ``(leaves,
      residual)``, where the residual is the compression error of this worker's ``x``.

    Raises:
      ValueError: a leaf is not floating or cannot be split evenly, the axis is not bound, the codec
        has no payload (a reducer), or an argument is missing.

    Bytes each of K workers sends: ``(K-1) c``, where c is the payload of one chunk; without a
    codec, the size of the chunk in its own dtype.
    """

    def exchange(
        rows: jax.Array, encoder: Codec, key: jax.Array | None
    ) -> tuple[jax.Array, jax.Array]:
        me, length = jax.lax.axis_index(axis), rows.shape[1]
        own = mask_rows(jnp.arange(rows.shape[0]) == me, rows)
        rows = jax.lax.optimization_barrier(rows)
        payload = jax.lax.optimization_barrier(encoder.encode_rows(rows, key_of(key, me)))
        received = encoder.decode_rows(scatter(payload, axis), length)
        error = jnp.where(own, 0, rows - encoder.decode_rows(payload, length))
        return jnp.where(own, rows, received), finite(error)

    def exact(leaf: jax.Array) -> jax.Array:
        return jax.lax.all_to_all(mark_varying(leaf, axis), axis, split_dim, join_dim, tiled=True)

    def transpose(cotangents: PyTree, key: jax.Array | None) -> PyTree:
        return all_to_all(cotangents, axis, codec, split_dim=join_dim, join_dim=split_dim, key=key)

    derivative = Derivative(exact, transpose, "varying")
    return exchange_rows(
        "all_to_all", x, axis, codec, key, residual, exchange, derivative, split_dim, join_dim
    )


def reduce_scatter_mean(
    x: PyTree,
    axis: Axis,
    codec: Compression = None,
    *,
    dim: int = 0,
    key: jax.Array | None = None,
    residual: PyTree | None = None,
) -> PyTree:
    """Averages ``x`` and gives chunk k of the mean to worker k; for use inside ``shard_map``.

    ``y_k = (1/K) sum_j C(x_j)[k]``, where the worker's own contribution is not compressed; sums are
    f32, or f64 for f64 leaves without a codec. This is the push of a sharded parameter server. An
    :func:`all_gather` of ``y`` completes a two-phase all-reduce.

    The backward pass is an all-gather with the codec. Derivatives and other mesh axes are otherwise
    handled as in :func:`~jdml.communicate.all_reduce_mean`.

    Args:
      x: Float array or pytree of them, each ``[..., K n, ...]``, as each device holds them.
      axis: Name of the worker axis, or names of several, bound by the surrounding ``shard_map``.
      codec: ``None`` for the exact mean, a codec, or ``error_feedback(codec)``.
      dim: The dim of every leaf that is split.
      key: PRNG key, the same on every worker; needed by codecs that draw random numbers.
      residual: With ``error_feedback``: f32, shaped like ``x``, per worker.

    Returns:
      Leaves ``[..., n, ...]`` in the dtypes of ``x``, varying over ``axis``. With ``residual``:
      ``(means, residual)``. The exact mean of worker k is its result plus the mean over the workers
      of chunk k of the residuals.

    Raises:
      ValueError: a leaf is not floating or cannot be split evenly, the axis is not bound, the codec
        has no payload (a reducer), or an argument is missing.

    Bytes each of K workers sends: ``(K-1) c``, where c is the payload of one chunk; without a codec
    ``4 n``.
    """

    def exchange(
        rows: jax.Array, encoder: Codec, key: jax.Array | None
    ) -> tuple[jax.Array, jax.Array]:
        num_workers = rows.shape[0]
        if isinstance(encoder, Uncompressed):
            rows = widen(rows)
            return sum_scattered(rows, axis) / num_workers, jnp.zeros_like(rows)
        total, sent = scatter_sum(rows, axis, encoder, key)
        return total[None] / num_workers, sent.error(encoder)

    def exact(leaf: jax.Array) -> jax.Array:
        leaf = mark_varying(leaf, axis) / jax.lax.axis_size(axis)
        return jax.lax.psum_scatter(leaf, axis, scatter_dimension=dim, tiled=True)

    def transpose(cotangents: PyTree, key: jax.Array | None) -> PyTree:
        shares = jax.tree.map(lambda leaf: leaf / jax.lax.axis_size(axis), cotangents)
        return all_gather(shares, axis, codec, dim=dim, key=key, to="varying")

    derivative = Derivative(exact, transpose, "varying")
    return exchange_rows(
        "reduce_scatter_mean", x, axis, codec, key, residual, exchange, derivative, cut=dim
    )


class Sent(NamedTuple):
    """The data that a worker sent in :func:`scatter_sum`, for computing the compression error.

    Attributes:
      rows: f32 ``[num_workers, length]``, with zeros in place of the worker's own row.
      payload: The rows as the codec encoded them.
      own: If given, a mask of the worker's own row, which is arbitrary in the other two fields.
    """

    rows: jax.Array
    payload: Payload
    own: jax.Array | None = None

    def error(self, codec: Codec) -> jax.Array:
        """The compression error, f32 ``[num_workers, length]``."""
        error = finite(self.rows - decoded(codec, self.payload, self.rows.shape[1]))
        return error if self.own is None else jnp.where(self.own, 0, error)


def scatter_sum(
    rows: jax.Array, axis: Axis, codec: Codec, key: jax.Array | None, keeps_error: bool = True
) -> tuple[jax.Array, Sent]:
    """Reduce-scatters with compression: worker k gets the sum of all workers' row k.

    Each worker sends one message to every other worker. Its own row is added without compression.

    Args:
      rows: f32 ``[num_workers, length]``.
      axis: The worker axis or axes.
      codec: The codec; it encodes each row independently.
      key: Random key, the same on every worker; each worker derives its own from it.
      keeps_error: Whether the caller uses the compression error.

    Returns:
      ``(sum [length], the rows that were sent)``. The exact sum of worker k is its result plus the
      sum of row k of the workers' errors, ``sent.error(codec)``.

    Bytes each of K workers sends: ``(K-1) c``, where c is the payload of one row.
    """
    me = jax.lax.axis_index(axis)
    own = mask_rows(jnp.arange(rows.shape[0]) == me, rows)
    # Random numbers depend on the shape of the rows, so codecs that draw them encode all at once.
    if len(rows) > 1 and not codec.needs_key and worth_duplex(rows, len(rows)):
        return _row_by_row(rows, axis, codec, own)
    # The worker's own row is replaced by zeros, which decode to zeros, so that all payloads can be
    # summed.
    store = store_for(codec, keeps_error)
    others, mine = store(
        (jnp.where(own, 0, rows), jax.lax.dynamic_index_in_dim(rows, me, keepdims=False))
    )
    payload = store(codec.encode_rows(others, key_of(key, me)))
    total = codec.decode_sum(scatter(payload, axis), rows.shape[1]) + mine
    return total, Sent(others, payload)


def _row_by_row(
    rows: jax.Array, axis: Axis, codec: Codec, own: jax.Array
) -> tuple[jax.Array, Sent]:
    """Implements :func:`scatter_sum` for CPU processes, encoding one row at a time.

    Links are idle while CPU processes encode and decode. Reading the other workers' rows in place
    avoids copying all rows, and skips the encoding of the local row.
    """
    me, rows = jax.lax.axis_index(axis), jax.lax.optimization_barrier(rows)

    def encode(k: jax.Array) -> Payload:
        # k counts only the other workers' rows, so skip over the local row.
        row = jax.lax.dynamic_slice_in_dim(rows, k + (k >= me), 1)
        return jax.tree.map(lambda x: x[0], codec.encode_rows(row))

    payload = jax.lax.optimization_barrier(jax.lax.map(encode, jnp.arange(len(rows) - 1)))
    received = carried(payload, lambda x: jax.lax.optimization_barrier(scatter_to_others(x, axis)))
    mine = jax.lax.dynamic_index_in_dim(rows, me, keepdims=False)
    sent = jax.lax.optimization_barrier(jax.tree.map(lambda x: with_own_row(x, axis), payload))
    return codec.decode_sum(received, rows.shape[1]) + mine, Sent(rows, sent, own)
