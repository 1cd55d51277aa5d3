"""Carries the outputs of a loss's per-example body out of a pipeline, as metrics.

A pipeline returns only means over its micro-batches. Each output is therefore encoded so that its
value for the global batch can be recovered from such a mean. The encoding depends on its form.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jdml.compiler.analysis.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    PartialReduction,
    SplitDim,
)
from jdml.compiler.pipeline.stage import get_accumulator_dtype
from jdml.tracing.signature import is_prng_key


def upcast(x: jax.Array) -> jax.Array:
    """Converts an array to the float type in which the pipeline sums it."""
    return jnp.asarray(x, get_accumulator_dtype(jnp.result_type(x)))


def encode_as_metric(x: jax.Array, form: ChunkForm, micro_batch: BatchChunk) -> jax.Array:
    """Encodes a body output so that it can be recovered from a mean over the micro-batches.

    Floating-point partial sums and shared values can be averaged directly. For other outputs, each
    micro-batch fills its entry of a new leading dim and leaves the other entries zero.
    """
    x = jax.random.key_data(x) if is_prng_key(x) else jnp.asarray(x)
    if form in (PartialReduction.SUM, None) and jnp.issubdtype(x.dtype, jnp.inexact):
        return upcast(x)
    # Integers are split into bytes, which can be recovered exactly from a floating-point mean.
    if jnp.issubdtype(x.dtype, jnp.integer):
        x = jax.lax.bitcast_convert_type(x, jnp.uint8)
    if form is None:
        return upcast(x)
    indices = jax.lax.broadcasted_iota(micro_batch.number.dtype, (micro_batch.count, *x.shape), 0)
    return jnp.where(indices == micro_batch.number, upcast(x)[None], 0)


def decode_from_mean(mean: jax.Array, aval: Any, form: ChunkForm, count: int) -> jax.Array:
    """Recovers the global batch's value from the mean of ``count`` encoded outputs."""
    x = mean * count if form else mean
    if jnp.issubdtype(aval.dtype, jnp.inexact):
        x = x.astype(aval.dtype)
    elif aval.dtype == jnp.bool_:
        x = x > 0.5
    else:
        dtype = jnp.uint32 if is_prng_key(aval) else aval.dtype
        x = jax.lax.bitcast_convert_type(jnp.round(x).astype(jnp.uint8), dtype)
    if is_prng_key(aval):
        x = jax.random.wrap_key_data(x, impl=jax.random.key_impl(jnp.zeros((), aval.dtype)))
    if isinstance(form, SplitDim):
        return form.join(x)
    if x.ndim == aval.ndim:  # The output was averaged directly, without a micro-batch dim.
        return x
    return (
        x.sum(0, x.dtype)
        if form is PartialReduction.SUM
        else x.max(0)
        if form is PartialReduction.MAX
        else x.min(0)
    )
