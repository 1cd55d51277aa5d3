"""Fallback attention for options that no fused kernel supports.

These options are dropout and returning the log-sum-exp, and for float32 also a precision, a bias or
values of another width. A loop computes the scores of one block of queries (a *strip*) at a time,
and the backward pass recomputes them. It is plain JAX, and needs no gradient or partitioning rule.
It also provides the forward-mode and higher derivatives of the kernels (``derivatives.py``).

Queries are [*batch, kv_heads, group, queries, head_dim], and keys and values are
[*batch, kv_heads, 1, keys, head_dim].
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.kernels.attention.form import Arrays
from jdml.kernels.attention.visible import Band, Masks, Span, padded, padded_mask, visible
from jdml.tracing.scopes import QUERY_BLOCKS_SCOPE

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
    softcap: float | None = None,
) -> tuple[jax.Array, jax.Array]:
    """``(softmax(scale · q kᵀ + bias) · keep) v``, and the log-sum-exp of each query's scores.

    ``bias`` and the boolean dropout mask ``keep`` broadcast to the scores, and ``precision``
    applies to both matmuls. A ``softcap`` bounds the scaled scores, before the bias is added.
    """
    # The name lets automatic sharding identify the sequence dim of these arrays.
    query, key, value = checkpoint_name(arrays, QUERY_BLOCKS_SCOPE)
    key, value = key[..., 0, :, :], value[..., 0, :, :]
    num_queries, num_keys = query.shape[-2], key.shape[-2]
    count = math.ceil(num_queries / STRIP)
    size, wide = math.ceil(num_queries / count), jnp.promote_types(query.dtype, jnp.float32)
    masks, bias, keep = jax.tree.map(
        lambda x: padded_mask(x, count * size, num_keys), (masks, bias, keep)
    )

    def of_strip(start: Any, query: jax.Array, block_bias: Any) -> tuple[jax.Array, jax.Array]:
        rows = Span(start, size)
        scores = scale * jnp.einsum(
            "...gtd,...sd->...gts", query, key, precision=precision, preferred_element_type=wide
        )
        if softcap is not None:
            scores = softcap * jnp.tanh(scores / softcap)
        if bias is not None:
            scores += (bias if block_bias is None else block_bias).astype(wide)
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
        # Split the bias here: slicing it in the loop would write its full gradient every iteration.
        biases = None if bias is None or bias.shape[-2] == 1 else cut(bias)
        strips = (jnp.arange(count) * size, cut(padded(query, count * size)), biases)
        body = jax.checkpoint(lambda strip: of_strip(*strip), prevent_cse=False)
        output, log_sum = map(joined, jax.lax.map(body, strips))
    return checkpoint_name(output, QUERY_BLOCKS_SCOPE), log_sum[..., 0]
