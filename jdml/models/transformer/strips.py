"""Causal attention for short sequences on CPUs, which leaves out most of the masked scores.

The queries are cut into strips of consecutive positions. A strip is multiplied only with the keys
up to its last position, so that n strips compute ``(n + 1) / 2n`` of all scores.

Passes over the scores cost a CPU as much as the products. Scale and normalisation are therefore
applied to queries and results, which are smaller. The mask is added instead of selected, because
XLA fuses a sum with the product before it.
"""

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.models.attention import KEPT
from jdml.models.transformer.scores import capped, seen

MIN_STRIP, MAX_STRIPS = 64, 4
"""Narrower or more strips save no further time, and take longer to compile."""


def attend_in_strips(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *,
    window: jax.Array | int | None = None,
    softcap: float | None = None,
    segment_ids: jax.Array | None = None,
) -> jax.Array:
    """Causal ``softmax(q kᵀ / sqrt(head_dim)) v`` with the softmax in float32.

    Args:
      query: [batch, heads, seq, head_dim].
      key, value: [batch, kv_heads, seq, head_dim].
      window, softcap, segment_ids: as for ``attend``.
    """
    batch, heads, seq, head_dim = query.shape
    kv_heads = key.shape[1]
    starts = range(0, seq, max(MIN_STRIP, -(-seq // MAX_STRIPS)))
    # The gradient of a split is a concatenation; that of slices would be a sum of padded arrays.
    parts = jnp.split(query * head_dim**-0.5, list(starts[1:]), axis=2)
    strips = []
    for start, part in zip(starts, parts, strict=True):
        end = start + part.shape[2]
        # The queries of all heads that share a key head are rows of one product.
        rows = part.reshape(batch, kv_heads, -1, head_dim)
        allowed = seen(jnp.arange(start, end), end, window)
        if segment_ids is not None:
            allowed &= segment_ids[:, None, start:end, None] == segment_ids[:, None, None, :end]
        allowed = jnp.tile(allowed, (heads // kv_heads, 1))
        mixed = _attend(rows, key[:, :, :end], value[:, :, :end], allowed, softcap)
        strips.append(mixed.reshape(part.shape))
    return jnp.concatenate(strips, axis=2)


def _attend(
    rows: jax.Array, key: jax.Array, value: jax.Array, allowed: jax.Array, softcap: float | None
) -> jax.Array:
    scores = jnp.einsum("bhtd,bhsd->bhts", rows, key, preferred_element_type=jnp.float32)
    scores = capped(scores, softcap) + jnp.where(allowed, 0.0, jnp.finfo(jnp.float32).min)
    # With the named arrays stored, the backward pass only computes the weights again.
    largest = checkpoint_name(jax.lax.stop_gradient(scores).max(-1, keepdims=True), KEPT)
    weights = jnp.exp(scores - largest)
    total = checkpoint_name(weights.sum(-1, keepdims=True), KEPT)
    mixed = jnp.matmul(weights.astype(value.dtype), value, preferred_element_type=jnp.float32)
    return (checkpoint_name(mixed, KEPT) / total).astype(value.dtype)
