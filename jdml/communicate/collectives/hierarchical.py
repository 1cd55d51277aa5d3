"""Hierarchical all-reduce: exact within fast networks, compressed between them."""

import jax
import jax.numpy as jnp

from jdml.communicate.codecs import Codec
from jdml.communicate.collectives.equal import claim_equal
from jdml.communicate.collectives.payloads import (
    Axis,
    gather,
    in_chunks,
    in_one,
    key_of,
    sum_scattered,
)
from jdml.communicate.collectives.two_phase import own_row, two_phase
from jdml.communicate.error_feedback import ErrorFeedback
from jdml.communicate.wire import mark_varying


def hierarchical(
    vector: jax.Array,
    axis: Axis,
    codec: Codec,
    key: jax.Array | None,
    feedback: ErrorFeedback | None,
) -> tuple[jax.Array, jax.Array | None]:
    """Mean of an f32 vector over ``axis``, and the worker's residual (with ``feedback``).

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
        of_chunk = key_of(key, jax.lax.axis_index(fast))
        chunk, residual = two_phase(chunk, slow, codec, of_chunk, feedback)
    chunks = claim_equal(gather(chunk[None], fast), slow)  # equal along the slow axes
    mean = in_one(chunks, vector)
    if feedback is None:
        return mean, None
    error = jnp.zeros_like(rows)
    if residual is not None:
        error = own_row(error, num_fast * residual, fast)
    return mean, in_one(error, vector)
