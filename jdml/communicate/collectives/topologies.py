"""The algorithms of an all-reduce: two-phase, hierarchical, ring, tree and all-gather.

Each is a function ``(f32 vector, axis, codec, key, feedback) -> (mean, residual or None)``. The
residual, which is returned only with error feedback, is the worker's share of the compression error
of this round. The exact mean equals the returned mean plus the mean of the workers' residuals.
Without compression the vector may also be f64.

A worker is one position along ``axis``. In the formulas, d is the length of the vector.
``in_chunks`` pads and reshapes the vector to one row per chunk, ``in_one`` undoes that, and
``key_of`` folds integers into a random key.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.base import Payload, finite
from jdml.communicate.collectives.gather_scatter import scatter_sum
from jdml.communicate.collectives.payloads import (
    Axis,
    decoded,
    gather,
    in_chunks,
    in_one,
    key_of,
    send,
    store_for,
    sum_decoded,
    sum_scattered,
)
from jdml.communicate.error_feedback import ErrorFeedback
from jdml.communicate.wire import claim_equal, mark_varying
from jdml.sharding.platforms import platform, stored_on_cpu

Feedback = ErrorFeedback | None

Gather = Callable[[Payload, Axis], Payload]
"""An all-gather of payloads; a caller may pass one that adds values of its own to the message."""


def two_phase(
    vector: jax.Array,
    axis: Axis,
    codec: Codec,
    key: jax.Array | None,
    feedback: Feedback,
    gather: Gather = gather,
) -> tuple[jax.Array, jax.Array | None]:
    """An all-to-all of encoded chunks, then an all-gather of encoded means.

    Each worker owns one chunk. It decodes this chunk of all other workers' vectors, adds its own
    without compression, encodes the mean and sends it to all workers.

    Bytes each of K workers sends: ``2 (K-1) c``, where c is the payload of one chunk of ``d / K``
    elements.

    Reference: Tang et al., "1-bit Adam", ICML 2021 (compressed all-reduce).
    """
    num_workers = jax.lax.axis_size(axis)
    rows = in_chunks(vector, num_workers, codec)
    total, sent = scatter_sum(rows, axis, codec, key_of(key, 0), feedback is not None)
    chunk = jax.lax.optimization_barrier(total / num_workers)
    mean, own_error = gather_means(chunk, axis, codec, key_of(key, 1), feedback, gather)
    if feedback is None:
        return in_one(mean, vector), None
    if platform() != "cpu":
        # Without the barrier, XLA's scheduler would overlap the all-gather with the error
        # computation instead of a matmul (v5e, libtpu 0.0.53; H100, jax 0.12.1). A TPU overlaps an
        # all-gather only with matmuls, so the all-gather would block everything else.
        mean, sent = jax.lax.optimization_barrier((mean, sent))
    error = stored_on_cpu(own_row(sent.error(codec), own_error, axis))
    return in_one(mean, vector), in_one(error, vector)


def gather_means(
    chunk: jax.Array,
    axis: Axis,
    codec: Codec,
    key: jax.Array | None,
    feedback: Feedback,
    gather: Gather = gather,
) -> tuple[jax.Array, jax.Array]:
    """Every worker sends the mean of its chunk to all others: the last phase of an all-reduce.

    All workers decode the same bytes, so that the results are bit-identical.

    Args:
      chunk: f32 ``[length]``, the mean over the workers.
      axis: The worker axis or axes.
      codec: The codec for the mean.
      key: Random key, the same on every worker; each worker derives its own from it.
      feedback: If it is two-sided, the compression error is returned; otherwise zeros.
      gather: Sends the payloads.

    Returns:
      ``(means [num_workers, length], error [length])``. The error is that of the worker's own
      chunk, times the number of workers, because residuals are averaged over the workers.

    Bytes each of K workers sends: ``(K-1) c``, where c is the payload of the chunk.
    """
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    store = store_for(codec, feedback is not None)
    payload = store(codec.encode_rows(chunk[None], key_of(key, me)))
    means = decoded(codec, gather(payload, axis), len(chunk))
    error = jnp.zeros_like(chunk)
    if feedback is not None and feedback.two_sided:
        error = finite(num_workers * (chunk - codec.decode_rows(payload, len(chunk))[0]))
    return means, error


def own_row(rows: jax.Array, row: jax.Array, axis: Axis) -> jax.Array:
    """Replaces the worker's own row in ``rows`` by ``row``."""
    me = jax.lax.axis_index(axis)
    return jax.lax.dynamic_update_index_in_dim(rows, row, me, 0)


def hierarchical(
    vector: jax.Array, axis: Axis, codec: Codec, key: jax.Array | None, feedback: Feedback
) -> tuple[jax.Array, jax.Array | None]:
    """Averages without compression along the fast axis, and in two phases along the slow axes.

    For ``axis=("slow", "fast")``, with the fast axis last, it has three steps: an exact
    reduce-scatter along ``fast``, a compressed two-phase all-reduce of each worker's chunk along
    the other axes, and an exact all-gather along ``fast``. The residuals of the workers that own a
    chunk have its compression error.

    Bytes each worker sends, with S workers along the slow axes and F along the fast one:
    ``2 (S-1) c`` along the slow axes, where c is the payload of ``d / (S F)`` elements, and
    ``2 (F-1)/F 4 d`` along the fast axis.

    Reference: Jia et al., "Highly Scalable Deep Learning Training System with Mixed-Precision",
    2018 (hierarchical all-reduce).
    """
    assert isinstance(axis, tuple)
    slow, fast = axis[:-1], axis[-1]
    num_fast = jax.lax.axis_size(fast)
    rows = in_chunks(mark_varying(vector, axis), num_fast, codec)
    chunk = sum_scattered(rows, fast)[0] / num_fast
    residual: jax.Array | None = None
    if jax.lax.axis_size(slow) > 1:
        chunk_key = key_of(key, jax.lax.axis_index(fast))
        chunk, residual = two_phase(chunk, slow, codec, chunk_key, feedback)
    chunks = claim_equal(gather(chunk[None], fast), slow)  # equal along the slow axes
    mean = in_one(chunks, vector)
    if feedback is None:
        return mean, None
    error = jnp.zeros_like(rows)
    if residual is not None:
        error = own_row(error, num_fast * residual, fast)
    return mean, in_one(error, vector)


def ring(
    vector: jax.Array,
    axis: Axis,
    codec: Codec,
    key: jax.Array | None,
    feedback: Feedback,
    gather: Gather = gather,
) -> tuple[jax.Array, jax.Array | None]:
    """Passes partial sums around a ring, re-encoding at each hop, then all-gathers the means.

    In each of K-1 hops a worker sends its partial sum of one chunk to the next worker, and adds its
    own values to the partial sum that it receives from the previous one. After the last hop, worker
    k has the sum of chunk k. It encodes the mean and sends it to all workers (an all-gather), so
    that the results are bit-identical.

    A worker sends each chunk except its own once, and its residual has the compression error of
    this partial sum. For its own chunk, the residual has the error of the mean, times K.

    Values are quantized up to K-1 times, so the error of the mean grows with K. The two-phase
    algorithm sends as many bytes, but quantizes only twice. The advantage of the ring is that each
    worker only communicates with two neighbors.

    Bytes each of K workers sends: ``2 (K-1) c``, where c is the payload of one chunk of ``d / K``
    elements.

    Reference: Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of
    workstations", JPDC 2009.
    """
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    right = [(i, (i + 1) % num_workers) for i in range(num_workers)]
    rows = in_chunks(mark_varying(vector, axis), num_workers, codec)
    length = rows.shape[1]

    def hop(
        step: int | jax.Array, rows: jax.Array, received: jax.Array | None
    ) -> tuple[jax.Array, jax.Array]:
        """Sends one partial sum, and replaces it in ``rows`` by its compression error."""
        chunk = (me - 1 - step) % num_workers
        partial = jax.lax.dynamic_index_in_dim(rows, chunk)
        if received is not None:
            partial = partial + received
        partial = jax.lax.optimization_barrier(partial)
        payload = jax.lax.optimization_barrier(codec.encode_rows(partial, key_of(key, 0, step, me)))
        if feedback is not None:
            error = finite(partial - codec.decode_rows(payload, length))
            rows = jax.lax.dynamic_update_slice_in_dim(rows, error, chunk, 0)
        return rows, codec.decode_rows(send(payload, axis, right), length)

    rows, received = hop(0, rows, None)
    # A loop keeps the program small for any number of workers.
    if num_workers > 2:
        rows, received = jax.lax.fori_loop(
            1, num_workers - 1, lambda s, c: hop(s, *c), (rows, received)
        )
    total = jax.lax.dynamic_index_in_dim(rows, me, keepdims=False) + received[0]
    chunk = jax.lax.optimization_barrier(total / num_workers)
    mean, error = gather_means(chunk, axis, codec, key_of(key, 1), feedback, gather)
    mean = in_one(mean, vector)
    if feedback is None:
        return mean, None
    return mean, in_one(own_row(rows, error, axis), vector)


def tree(
    vector: jax.Array, axis: Axis, codec: Codec, key: jax.Array | None, feedback: Feedback
) -> tuple[jax.Array, jax.Array | None]:
    """Recursive doubling: pairs, then pairs of pairs, exchange their partial sums.

    For ``2^m`` workers there are m rounds. In round r all workers of a group of ``2^r`` have the
    same partial sum, and exchange it with the neighboring group. Each worker adds the decoded
    versions of both sums in the same order, so that all results are bit-identical (on machines with
    equal arithmetic). The compression error of a group's sum is divided among the residuals of its
    ``2^r`` workers.

    If K is not a power of two, each worker past the last power of two first sends its vector to a
    partner. At the end the partner encodes the mean and sends it back, and all workers use the
    decoded mean. ``two_sided=False`` of ``error_feedback`` only drops the error of this last
    message.

    The algorithm sends few messages, each with the whole vector. It suits short vectors and links
    with high latency.

    Largest number of bytes that one of K workers sends: ``m c``, where c is the payload of the
    whole vector and ``m = floor(log2 K)``; ``(m + 1) c`` if K is not a power of two. After
    permutations JAX does not know that the result is replicated.
    :func:`~jdml.communicate.wire.claim_equal` changes its type without communication,
    while an all-gather would send up to twice the last message.

    Reference: Thakur, Rabenseifner and Gropp, "Optimization of Collective Communication Operations
    in MPICH", IJHPCA 2005.
    """
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    # The first 2**rounds workers, the "main" ones, do the doubling. Each extra worker has a main
    # worker as its partner.
    rounds = num_workers.bit_length() - 1
    num_main = 1 << rounds
    extra_to_partner = [(num_main + i, i) for i in range(num_workers - num_main)]
    is_main, length = me < num_main, len(vector)
    total = mark_varying(vector, axis)
    residual = jnp.zeros_like(total)

    def encode(x: jax.Array, *numbers: int | jax.Array) -> Payload:
        return jax.lax.optimization_barrier(codec.encode_rows(x[None], key_of(key, *numbers)))

    def compression_error(x: jax.Array, payload: Payload) -> jax.Array:
        return finite(x - codec.decode_rows(payload, length)[0])

    if extra_to_partner:
        # Before the doubling, the partners add the extra workers' vectors to their own.
        payload = encode(total, 0, me)
        if feedback is not None:
            residual = jnp.where(is_main, 0, compression_error(total, payload))
        received = codec.decode_rows(send(payload, axis, extra_to_partner), length)[0]
        total = jnp.where(me < len(extra_to_partner), total + received, total)
    for r in range(rounds):
        group_size = 1 << r
        # Workers whose indices differ only in bit r exchange their sums.
        pairs = [(i, i ^ group_size) for i in range(num_main)]
        total = jax.lax.optimization_barrier(total)
        payload = encode(total, 1 + r, me >> r)  # workers with the same sum use the same key
        if feedback is not None:
            error = compression_error(total, payload) / group_size
            residual = residual + jnp.where(is_main, error, 0)
        received = send(payload, axis, pairs)
        upper = (me & group_size) != 0  # whether this worker is in the second of the two groups
        # The sums are added in the order of the groups and not as "own + other", because XLA may
        # round the two operands differently if it fuses the addition with the decoding.
        both = jax.tree.map(
            lambda a, b, upper=upper: jnp.concatenate(
                [jnp.where(upper, b, a), jnp.where(upper, a, b)]
            ),
            payload,
            received,
        )
        total = sum_decoded(codec, jax.lax.optimization_barrier(both), length)
    mean = jax.lax.optimization_barrier(total / num_workers)
    if extra_to_partner:
        # After the doubling, the partners send the mean back to the extra workers.
        payload = encode(mean, 1 + rounds)
        if feedback is not None and feedback.two_sided:
            error = compression_error(mean, payload) * (num_workers / num_main)
            residual = residual + jnp.where(is_main, error, 0)
        received = send(payload, axis, [(i, j) for j, i in extra_to_partner])
        payload = jax.tree.map(lambda a, b: jnp.where(is_main, a, b), payload, received)
        mean = codec.decode_rows(payload, length)[0]
    return claim_equal(mean, axis), None if feedback is None else residual


def gather_sum(
    vector: jax.Array,
    axis: Axis,
    codec: Codec,
    key: jax.Array | None,
    feedback: Feedback,
    gather: Gather = gather,
) -> tuple[jax.Array, jax.Array | None]:
    """An all-gather of the encoded vectors, which every worker sums.

    Each worker sends its encoded vector to all others, and also uses the decoded version of its own
    vector. Values are compressed only once, so ``two_sided`` of ``error_feedback`` has no effect.
    This suits few workers, and codecs such as ``top_k``, for which a sum has a much larger payload
    than a single vector.

    Bytes each of K workers sends: ``(K-1) c``, where c is the payload of the whole vector.
    """
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    store = store_for(codec, feedback is not None)
    vector = store(vector)
    payload = store(codec.encode_rows(vector[None], key_of(key, me)))
    mean = sum_decoded(codec, gather(payload, axis), len(vector), num_workers)
    if feedback is None:
        return mean, None
    return mean, finite(vector - codec.decode_rows(payload, len(vector))[0])
