"""The gated delta rule: linear attention whose state is a matrix from keys to values.

    S_t = α_t S_{t-1} + β_t k_t (v_t − α_t S_{t-1}ᵀ k_t)ᵀ        o_t = S_tᵀ q_t

Positions are processed in chunks. Let ``S`` be the state before a chunk, ``D[i, j]`` the product of
the ``α`` after position ``j`` up to ``i``, and ``e[i]`` the product of all ``α`` up to ``i``. The
corrections ``U`` that the chunk writes solve a triangular system, and everything else is matmuls:

    (I + strictly_lower(β K Kᵀ ∘ D)) U = β (V − e K S)
    O = e Q S + (Q Kᵀ ∘ D) U
    S' = e[last] S + Kᵀ (D[last] U)

The backward pass stores one state for each chunk, so memory is linear in the length. A document
begins with ``α = 0``. Everything is computed in float32, whatever the dtype of the inputs.

Reference: Yang, Kautz and Hatamizadeh, "Gated Delta Networks: Improving Mamba2 with Delta Rule",
2024.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.kernels.attention.form import KEPT
from jdml.sharding.operations.region import unify_varying_axes

CHUNK = 64
"""Positions in a chunk."""
_FORGET = -128.0  # its exponential is exactly 0 in float32


def gated_delta_rule(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    log_decay: jax.Array,
    strength: jax.Array,
    *,
    segment_ids: jax.Array | None = None,
    state: jax.Array | None = None,
) -> tuple[jax.Array, jax.Array]:
    """The outputs, float32 in the shape of ``value``, and the state after the last position.

    Args:
      query, key: [batch, seq, heads, key_dim]; keys have a norm of at most 1.
      value: [batch, seq, heads, value_dim].
      log_decay: ``log α``, [batch, seq, heads], at most 0.
      strength: ``β``, [batch, seq, heads], from 0 to 1.
      segment_ids: int32 [batch, seq]; the state is reset wherever the id changes.
      state: float32 [batch, heads, key_dim, value_dim], before the first position; None for zeros.
    """
    batch, seq, heads, value_dim = value.shape
    if state is None:
        state = jnp.zeros((batch, heads, key.shape[-1], value_dim), jnp.float32)
    log_decay = jnp.maximum(log_decay, _FORGET)  # sums must stay finite
    if segment_ids is not None:
        log_decay = jnp.where(_in_same_segment(segment_ids, 1)[..., None], log_decay, _FORGET)
    size = min(CHUNK, seq)
    query, key, value, log_decay, strength = (
        _in_chunks(x, size) for x in (query, key, value, log_decay, strength)
    )
    # In the module's formulas, decay is D, from_start is e, to_end is D[last], and written is U.
    decay, from_start = _decays(log_decay)
    inverse = _inverse(jnp.tril(_scaled(strength, decay * (key @ key.mT)), -1))
    scores = decay * (query @ key.mT)

    def step(state: jax.Array, chunk: Any) -> tuple[jax.Array, jax.Array]:
        query, key, value, strength, from_start, to_end, inverse, scores = chunk
        errors = value - _scaled(from_start, key @ state)
        written = inverse @ _scaled(strength, errors)
        output = _scaled(from_start, query @ state) + scores @ written
        return _scaled(from_start[..., -1], state) + key.mT @ _scaled(to_end, written), output

    chunks = (query, key, value, strength, from_start, decay[..., -1, :], inverse, scores)
    first: Any = unify_varying_axes(state, *chunks)[0]
    last, output = jax.lax.scan(step, first, chunks)
    output = jnp.moveaxis(output, (0, 3), (1, 2)).reshape(batch, -1, heads, value_dim)
    return output[:, :seq], last


def short_convolution(
    x: jax.Array,
    weights: jax.Array,
    *,
    segment_ids: jax.Array | None = None,
    earlier: jax.Array | None = None,
) -> tuple[jax.Array, jax.Array]:
    """Computes the causal convolution ``y_t = Σ_i weights[-1 - i] · x_{t-i}`` in float32.

    Returns ``y`` and the last inputs, to be passed as ``earlier`` to the next call.

    Args:
      x: [batch, seq, *channels].
      weights: [width, *channels].
      segment_ids: int32 [batch, seq]; inputs from another segment count as zeros.
      earlier: [batch, width - 1, *channels], the inputs before the first; None for zeros.
    """
    seq, past = x.shape[1], len(weights) - 1
    if earlier is None:
        inputs = jnp.pad(x, [(0, 0), (past, 0)] + [(0, 0)] * (x.ndim - 2))
    else:
        inputs = jnp.concatenate([earlier.astype(x.dtype), x], axis=1)
    y = jnp.zeros(x.shape, jnp.float32)
    for tap, weight in enumerate(weights):
        shifted = inputs[:, tap : tap + seq].astype(jnp.float32)
        if segment_ids is not None and tap < past:
            is_visible = _in_same_segment(segment_ids, past - tap)
            shifted = jnp.where(jnp.expand_dims(is_visible, range(2, x.ndim)), shifted, 0)
        y += shifted * jnp.broadcast_to(weight.astype(jnp.float32), x.shape)
    return y, inputs[:, seq:]


def _in_same_segment(segment_ids: jax.Array, distance: int) -> jax.Array:
    """Whether the position ``distance`` before each is in the same segment: bool [batch, seq]."""
    before = jnp.pad(segment_ids, ((0, 0), (distance, 0)), mode="edge")
    return segment_ids == before[:, :-distance]


def _in_chunks(x: jax.Array, size: int) -> jax.Array:
    """[batch, seq, heads, ...] → float32 [chunks, batch, heads, size, ...].

    The zeros that pad the last chunk neither decay the state nor write to it.
    """
    x = jnp.pad(x.astype(jnp.float32), [(0, 0), (0, -x.shape[1] % size)] + [(0, 0)] * (x.ndim - 2))
    return jnp.moveaxis(x.reshape(len(x), -1, size, *x.shape[2:]), (1, 2), (0, 3))


def _decays(log_decay: jax.Array) -> tuple[jax.Array, jax.Array]:
    """``D`` [..., size, size], which is 0 above the diagonal, and ``e`` [..., size]."""
    size = log_decay.shape[-1]
    upto = jnp.tri(size, dtype=bool)
    terms = jnp.where(upto, log_decay[..., None, :], 0)
    # Each span is summed on its own. As a difference of two running sums, it would lose its digits
    # to a strong decay earlier in the chunk.
    spans = jnp.matmul(terms, jnp.tri(size, k=-1, dtype=jnp.float32), precision="highest")
    return jnp.where(upto, jnp.exp(spans), 0), jnp.exp(jnp.cumsum(log_decay, axis=-1))


def _scaled(factors: jax.Array, x: jax.Array) -> jax.Array:
    """``x`` times factors that have its leading dims.

    On a CPU the gradient of an implicit broadcast is up to five times slower.
    """
    return jax.lax.broadcast_in_dim(factors, x.shape, range(factors.ndim)) * x


@jax.custom_jvp
def _inverse(lower: jax.Array) -> jax.Array:
    """``(I + lower)⁻¹`` of strictly lower triangles, from diagonal blocks that double in size.

    ``[[A, 0], [C, B]]⁻¹`` is ``[[A⁻¹, 0], [−B⁻¹ C A⁻¹, B⁻¹]]``. The series in powers of ``lower``
    needs as many matmuls, but its terms grow large and cancel if a key repeats.
    """
    size = lower.shape[-1]
    places = jnp.arange(size)
    # The highest bit in which row and column differ is the level whose ``C`` has the entry.
    differing = places[:, None] ^ places

    def corners(level: Any) -> jax.Array:
        return jnp.where(differing >> level == 1, lower, 0)

    def double(level: jax.Array, inverse: jax.Array) -> jax.Array:
        right = jnp.matmul(corners(level), inverse, precision="highest")
        return inverse - jnp.matmul(inverse, right, precision="highest")

    identity = jnp.broadcast_to(jnp.eye(size, dtype=lower.dtype), lower.shape)
    return jax.lax.fori_loop(1, (size - 1).bit_length(), double, identity - corners(0))


@_inverse.defjvp
def _inverse_jvp(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    inverse = checkpoint_name(_inverse(*primals), KEPT)  # small, but costly to recompute
    return inverse, -inverse @ tangents[0] @ inverse
