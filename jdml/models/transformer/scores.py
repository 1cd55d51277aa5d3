"""Unfused softmax attention: all scores at once, in causal query blocks, or by ``jax.nn``.

``attend_below_diagonal`` splits the queries into blocks of consecutive positions (*strips*). A
strip is multiplied only with the keys up to its last position, so that n strips compute
``(n + 1) / 2n`` of all scores. This saves time, whereas the loop of
``jdml.kernels.attention.strips`` computes all scores twice to save memory.

Passes over the scores cost a CPU as much as the matmuls. Scale and normalization are therefore
applied to queries and results, which are smaller. The mask is added instead of selected, because
XLA fuses a sum with the matmul before it.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.kernels.attention.form import KEPT

MIN_STRIP, MAX_STRIPS = 64, 4
"""Narrower or more strips save no further time, and take longer to compile."""


def attend(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *,
    causal: bool = True,
    window: jax.Array | int | None = None,
    softcap: float | None = None,
    segment_ids: jax.Array | None = None,
) -> jax.Array:
    """``softmax(q kᵀ / sqrt(head_dim)) v`` with the softmax in float32.

    Args:
      query, key, value: [batch, heads, seq, head_dim].
      causal: whether tokens only attend to themselves and earlier tokens.
      window: a token attends to itself and the ``window - 1`` tokens before it; needs ``causal``.
      softcap: scores become ``softcap · tanh(score / softcap)``.
      segment_ids: int32 [batch, seq]; tokens only attend to tokens with the same id.
    """
    seq = query.shape[2]
    allowed = jnp.tril(jnp.ones((seq, seq), bool)) if causal else None
    if window is not None:
        allowed = seen(jnp.arange(seq), seq, window)
    if segment_ids is not None:
        allowed = _add_segment_mask(segment_ids, allowed)
    weights = weights_of("bhtd,bhsd->bhts", query, key, allowed, softcap)
    return jnp.einsum("bhts,bhsd->bhtd", weights, value)


def attend_by_jax(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    form: str,
    *,
    causal: bool = True,
    window: jax.Array | int | None = None,
    segment_ids: jax.Array | None = None,
) -> jax.Array:
    """``attend`` with ``jax.nn.dot_product_attention``.

    Args:
      query: [batch, heads, seq, head_dim].
      key, value: [batch, kv_heads, seq, head_dim].
      form: the implementation: ``"xla"``, or ``"cudnn"``, which does not store [seq, seq] scores.
      causal, window, segment_ids: as for ``attend``.
    """
    arrays = (x.transpose(0, 2, 1, 3) for x in (query, key, value))
    options: dict[str, Any] = {"implementation": form, "is_causal": causal}
    if isinstance(window, int):
        options["local_window_size"] = (window - 1, 0)
    elif window is not None:
        seq = query.shape[2]
        options["mask"] = seen(jnp.arange(seq), seq, window)[None, None]
    if segment_ids is not None:
        options["mask"] = _add_segment_mask(segment_ids, options.get("mask"))
    mixed = jax.nn.dot_product_attention(*arrays, **options)
    return mixed.transpose(0, 2, 1, 3)


def seen(places: jax.Array, length: int, window: jax.Array | int | None) -> jax.Array:
    """The causal mask for queries at the positions ``places``, bool [places, length]."""
    distance = places[:, None] - jnp.arange(length)[None, :]
    return distance >= 0 if window is None else (distance >= 0) & (distance < window)


def _add_segment_mask(segment_ids: jax.Array, allowed: jax.Array | None) -> jax.Array:
    """Combines a mask with that of the segments; returns bool [batch, 1, seq, seq]."""
    same = (segment_ids[:, :, None] == segment_ids[:, None, :])[:, None]
    return same if allowed is None else same & allowed


def weights_of(
    product: str,
    query: jax.Array,
    key: jax.Array,
    allowed: jax.Array | None,
    softcap: float | None,
) -> jax.Array:
    """Computes the masked softmax weights; ``product`` is the einsum formula of ``q kᵀ``."""
    scores = jnp.einsum(product, query, key, preferred_element_type=jnp.float32)
    scores = capped(scores * query.shape[-1] ** -0.5, softcap)
    if allowed is not None:
        scores = jnp.where(allowed, scores, jnp.finfo(jnp.float32).min)
    return jax.nn.softmax(scores, axis=-1).astype(query.dtype)


def capped(x: jax.Array, cap: float | None) -> jax.Array:
    """``cap · tanh(x / cap)``; ``x`` itself without a cap."""
    return x if cap is None else cap * jnp.tanh(x / cap)


def attend_below_diagonal(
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
    even_length = -(-seq // MAX_STRIPS)  # rounded up
    starts = range(0, seq, max(MIN_STRIP, even_length))
    # The gradient of a split is a concatenation; that of slices would be a sum of padded arrays.
    parts = jnp.split(query * head_dim**-0.5, list(starts[1:]), axis=2)
    strips = []
    for start, part in zip(starts, parts, strict=True):
        end = start + part.shape[2]
        # The queries of all heads that share a key head are rows of one matmul.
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
    """Computes the attention of one strip; ``rows`` are its queries, already scaled."""
    scores = jnp.einsum("bhtd,bhsd->bhts", rows, key, preferred_element_type=jnp.float32)
    scores = capped(scores, softcap) + jnp.where(allowed, 0.0, jnp.finfo(jnp.float32).min)
    # If remat saves the arrays named KEPT, the backward pass only recomputes the weights.
    largest = checkpoint_name(jax.lax.stop_gradient(scores).max(-1, keepdims=True), KEPT)
    weights = jnp.exp(scores - largest)
    total = checkpoint_name(weights.sum(-1, keepdims=True), KEPT)
    mixed = jnp.matmul(weights.astype(value.dtype), value, preferred_element_type=jnp.float32)
    return (checkpoint_name(mixed, KEPT) / total).astype(value.dtype)
