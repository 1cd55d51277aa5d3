"""Attention with what no kernel takes: a bias, dropout, a precision, or values of another width.

A loop computes the scores of one strip of queries at a time, and the backward pass computes them
again. JAX differentiates it and XLA partitions it. The arrays are those of ``whole.py``.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.models.attention.form import Arrays
from jdml.models.attention.visible import Band, Masks, Span, padded, padded_mask, visible
from jdml.sharding.auto.sequence_dims import QUERY_BLOCKS_SCOPE

STRIP = 256
"""Largest number of queries whose scores exist at once."""


@jax.named_scope(QUERY_BLOCKS_SCOPE)
def attend_in_strips(
    arrays: Arrays,
    masks: Masks,
    band: Band,
    scale: float,
    *,
    bias: jax.Array | None = None,
    keep: jax.Array | None = None,
    precision: Any = None,
) -> tuple[jax.Array, jax.Array]:
    """``(softmax(scale · q kᵀ + bias) · keep) v``, and the log-sum-exp of each query's scores.

    ``bias`` and the boolean ``keep`` broadcast to the scores, and ``precision`` is that of both
    matmuls.
    """
    query, key, value = checkpoint_name(
        arrays, QUERY_BLOCKS_SCOPE
    )  # shows the step where the positions lie
    key, value = key[..., 0, :, :], value[..., 0, :, :]
    num_queries, num_keys = query.shape[-2], key.shape[-2]
    count = math.ceil(num_queries / STRIP)
    size, wide = math.ceil(num_queries / count), jnp.promote_types(query.dtype, jnp.float32)
    masks, bias, keep = jax.tree.map(
        lambda x: padded_mask(x, count * size, num_keys), (masks, bias, keep)
    )

    def of_strip(start: Any, query: jax.Array, own_bias: Any) -> tuple[jax.Array, jax.Array]:
        rows = Span(start, size)
        scores = scale * jnp.einsum(
            "...gtd,...sd->...gts", query, key, precision=precision, preferred_element_type=wide
        )
        if bias is not None:
            scores += (bias if own_bias is None else own_bias).astype(wide)
        if (mask := visible(band, masks, rows, Span(0, num_keys))) is not None:
            scores = jnp.where(mask, scores, jnp.finfo(jnp.float32).min)
        weights = jax.nn.softmax(scores).astype(value.dtype)
        if keep is not None:
            weights = jnp.where(rows.of(keep, -2), weights, 0)
        output = jnp.einsum("...gts,...sd->...gtd", weights, value, precision=precision)
        return output, jax.nn.logsumexp(jax.lax.stop_gradient(scores), axis=-1, keepdims=True)

    def cut(x: jax.Array) -> jax.Array:
        return jnp.moveaxis(x.reshape(*x.shape[:-2], count, size, x.shape[-1]), -3, 0)

    def joined(x: jax.Array) -> jax.Array:
        x = jnp.moveaxis(x, 0, -3)
        return x.reshape(*x.shape[:-3], count * size, -1)[..., :num_queries, :]

    if count == 1:
        output, log_sum = jax.checkpoint(of_strip)(0, query, None)
    else:
        # The gradient of a bias that was sliced inside the loop would be written whole each time.
        biases = None if bias is None or bias.shape[-2] == 1 else cut(bias)
        strips = (jnp.arange(count) * size, cut(padded(query, count * size)), biases)
        again = jax.checkpoint(lambda strip: of_strip(*strip), prevent_cse=False)
        output, log_sum = map(joined, jax.lax.map(again, strips))
    return checkpoint_name(output, QUERY_BLOCKS_SCOPE), log_sum[..., 0]
