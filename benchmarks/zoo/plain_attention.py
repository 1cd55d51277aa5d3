"""Attention with all scores at once, as the reference for the fused and the sharded forms."""

import functools

import jax
import jax.numpy as jnp


def plain_attention(
    query: jax.Array, key: jax.Array, value: jax.Array, *, causal: bool = True
) -> jax.Array:
    """``softmax(q kᵀ / sqrt(head_dim)) v``, the softmax in float32.

    As the reference it multiplies float32 arrays in full precision, also on GPUs and TPUs.

    Args:
      query: [batch, heads, seq, head_dim].
      key, value: [batch, kv_heads, seq, head_dim]; query head h uses key head
        ``h // (heads / kv_heads)``.
      causal: whether a query attends only to its own and earlier positions.

    Returns:
      [batch, heads, seq, head_dim] in the dtype of the query.
    """
    batch, heads, seq, head_dim = query.shape
    kv_heads = key.shape[1]
    grouped = query.reshape(batch, kv_heads, heads // kv_heads, seq, head_dim)
    product = functools.partial(jnp.einsum, precision=jax.lax.Precision.HIGHEST)
    scores = product("bkgtd,bksd->bkgts", grouped, key, preferred_element_type=jnp.float32)
    scores = scores * head_dim**-0.5
    if causal:
        visible = jnp.tril(jnp.ones((seq, key.shape[2]), bool))
        scores = jnp.where(visible, scores, jnp.finfo(jnp.float32).min)
    weights = jax.nn.softmax(scores, axis=-1).astype(query.dtype)
    return product("bkgts,bksd->bkgtd", weights, value).reshape(query.shape)
