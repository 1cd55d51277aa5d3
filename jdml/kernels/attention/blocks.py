"""Blockwise softmax attention, which never stores the scores of a whole sequence.

Each algorithm in this package defines a list of *pairs*, each of a tile of queries and a tile of
keys. One loop processes all pairs. For each query it stores the largest score so far, the sum of
``exp(score − peak)``, and the same sum weighted by the values. If a larger score occurs, the
earlier sums are rescaled. The backward pass processes the same list and computes the scores again.
Tiles that a causal mask excludes are not in the list and cost nothing. The list is given as a
function from an index to a pair, so it need not be stored.

Arrays are [batch, kv_heads, ...]: the ``group`` query heads that share a key head have their own
dim, so that keys need not be repeated. The einsum subscripts are b (batch), k (kv_heads),
g (group), t (query position), s (key position) and d (head_dim).

References: Milakov & Gimelshein, "Online normalizer calculation for softmax", 2018; Rabe &
Staats, "Self-attention does not need O(n²) memory", 2021; Dao et al., "FlashAttention", 2022.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp

from jdml._checks import check_int

_LOWEST = jnp.finfo(jnp.float32).min
_SEQ = 3  # dim of queries [batch, kv_heads, group, seq, head_dim]; for keys it is one less


class BlockPair(NamedTuple):
    """The start positions of a tile of queries and of a tile of keys."""

    queries: Any
    keys: Any


class BlockPairs(NamedTuple):
    """A list of pairs, each of a tile of queries and a tile of keys.

    ``count``: number of pairs, an int, or an int32 scalar that may differ between devices.
    ``pair``: function from the index of a pair, int32 0 … count − 1, to the pair.
    """

    count: Any
    pair: Callable[[Any], BlockPair]


class BlockMask(Protocol):
    """A mask that is computed for one pair of tiles at a time."""

    def block(self, queries: Any, keys: Any, size: int) -> jax.Array | None:
        """The mask of the tiles that start at these positions; None if all keys are visible."""


@dataclass(frozen=True)
class Scores:
    """Computes the scores of a tile of queries and a tile of keys.

    Attributes:
      block: number of positions in a tile, for queries and keys.
      mask: the attention mask.
      softcap: scores become ``softcap · tanh(score / softcap)``; None does not change them.
      scale: the factor of the scores; None means ``1 / sqrt(head_dim)``.
    """

    block: int
    mask: BlockMask
    softcap: float | None = None
    scale: float | None = None

    def factor(self, q: jax.Array) -> float:
        """Returns the softmax scale, by which ``q kᵀ`` is multiplied."""
        return q.shape[-1] ** -0.5 if self.scale is None else self.scale

    def of(self, q: jax.Array, k: jax.Array) -> jax.Array:
        """Computes the unmasked scores, float32 [batch, kv_heads, group, block, block]."""
        scores = _product("bkgtd,bksd->bkgts", q, k) * self.factor(q)
        return scores if self.softcap is None else self.softcap * jnp.tanh(scores / self.softcap)

    def masked(self, scores: jax.Array, pair: BlockPair) -> jax.Array:
        """Applies the mask: scores of masked keys become the lowest finite number."""
        visible = self.mask.block(pair.queries, pair.keys, self.block)
        # −inf would give NaN, because −inf − (−inf) is NaN.
        return scores if visible is None else jnp.where(visible, scores, _LOWEST)

    def slope(self, scores: jax.Array) -> jax.Array | float:
        """The derivative of the soft cap at these scores; 1 without a soft cap."""
        return 1.0 if self.softcap is None else 1.0 - jnp.square(scores / self.softcap)


class SoftmaxSums(NamedTuple):
    """The float32 state of the online softmax; the attention output is ``mixed / total``.

    Attributes:
      mixed: ``Σ exp(score − peak) · value`` over the keys processed so far,
        [batch, kv_heads, group, seq, head_dim].
      total: ``Σ exp(score − peak)``, [batch, kv_heads, group, seq].
      peak: the running maximum of the scores, shaped like ``total``.
    """

    mixed: jax.Array
    total: jax.Array
    peak: jax.Array

    @classmethod
    def initial(cls, query: jax.Array, width: int | None = None) -> SoftmaxSums:
        """The sums over no keys, for values of this ``width``; by default that of the queries."""
        shape = (*query.shape[:-1], width or query.shape[-1])
        mixed = jnp.broadcast_to(jnp.zeros_like(query[..., :1], jnp.float32), shape)
        total = mixed[..., 0]
        return cls(mixed, total, jnp.full_like(total, _LOWEST))

    def finish(self, dtype: jnp.dtype) -> tuple[jax.Array, jax.Array]:
        """The output in ``dtype`` and the scores' float32 log-sum-exp, [batch, heads, seq, ...]."""
        output = (self.mixed / self.total[..., None]).astype(dtype)
        log_sum = self.peak + jnp.log(self.total)
        return ungrouped(output), ungrouped(log_sum)


class Saved(NamedTuple):
    """The values per query that the backward pass needs.

    ``query`` and ``gradient`` (of the output): [batch, kv_heads, group, seq, head_dim];
    ``log_sum`` (of exponentials of the scores) and ``slope`` (``sum(output · gradient)``):
    float32 without the last dim.
    """

    query: jax.Array
    gradient: jax.Array
    log_sum: jax.Array
    slope: jax.Array


class Gradients(NamedTuple):
    """Gradients of query, key and value, float32."""

    query: jax.Array
    key: jax.Array
    value: jax.Array

    @classmethod
    def zeros(cls, query: jax.Array, key: jax.Array) -> Gradients:
        """Gradients of zero, to which ``gradients_of_pairs`` adds."""
        of_key = jnp.zeros_like(key, jnp.float32)
        return cls(jnp.zeros_like(query, jnp.float32), of_key, of_key)


def grouped(x: jax.Array, kv_heads: int) -> jax.Array:
    """[batch, heads, ...] → [batch, kv_heads, heads / kv_heads, ...]."""
    return x.reshape(x.shape[0], kv_heads, -1, *x.shape[2:])


def ungrouped(x: jax.Array) -> jax.Array:
    """The inverse of ``grouped``."""
    return x.reshape(x.shape[0], -1, *x.shape[3:])


def block_size(length: int, limit: int) -> int:
    """The largest divisor of ``length`` up to ``limit``.

    Raises:
      ValueError: ``limit`` is below 1, or all divisors up to it are too small; tiles of a few
        positions would be very slow.
    """
    check_int("", "block", limit)
    best = max(size for size in range(1, min(length, limit) + 1) if length % size == 0)
    if best < length and best < limit // 8:
        below, above = length // limit * limit, -(-length // limit) * limit
        raise ValueError(
            f"attention in tiles of up to {limit} positions: the chunk of a device has {length} "
            f"positions, which have no divisor from {-(-limit // 8)} to {limit}; use a multiple of "
            f"{limit}, such as {below} or {above}, or pass another block="
        )
    return best


def all_pairs(num_queries: int, num_keys: int, block: int) -> BlockPairs:
    """All pairs of a tile of the queries and a tile of the keys, without a causal mask."""
    num_key_tiles = num_keys // block

    def pair(number: Any) -> BlockPair:
        return BlockPair(number // num_key_tiles * block, number % num_key_tiles * block)

    return BlockPairs(num_queries // block * num_key_tiles, pair)


def causal_pairs(length: int, block: int) -> BlockPairs:
    """The pairs for causal attention: each tile of queries with its own and all earlier keys.

    These pairs form a triangle of n rows. Row r has r + 1 pairs and row n − 1 − r has n − r, which
    is n + 1 together. Joining such rows gives n / 2 rows of equal length, so that a pair can be
    computed from its index without a table.

    Args:
      length: number of positions.
      block: tile size, which divides ``length``.
    """
    blocks = length // block

    def pair(number: Any) -> BlockPair:
        row, column = number // (blocks + 1), number % (blocks + 1)
        is_first = column <= row
        query = jnp.where(is_first, row, blocks - 1 - row)
        key = jnp.where(is_first, column, column - row - 1)
        return BlockPair(query * block, key * block)

    return BlockPairs(blocks * (blocks + 1) // 2, pair)


def attend_pairs(
    summed: SoftmaxSums, query: jax.Array, held: jax.Array, pairs: BlockPairs, scores: Scores
) -> SoftmaxSums:
    """Adds these pairs to the running sums.

    Args:
      summed: result of an earlier call, or of ``SoftmaxSums.initial``.
      query: [batch, kv_heads, group, seq, head_dim].
      held: keys and values, [2, batch, kv_heads, keys, head_dim].
      pairs: the pairs of tiles. Every query must have at least one key that is not masked, such as
        its own position: this key rescales the sums over masked keys to 0.
      scores: mask and soft cap.
    """
    block, key, value = scores.block, held[0], held[1]

    def add(number: jax.Array, summed: SoftmaxSums) -> SoftmaxSums:
        query_start, key_start = pair = pairs.pair(number)
        q = block_at(query, query_start, block)
        k, v = (block_at(x, key_start, block, _SEQ - 1) for x in (key, value))
        masked_scores = scores.masked(scores.of(q, k), pair)
        before = SoftmaxSums(*(block_at(x, query_start, block) for x in summed))
        peak = jnp.maximum(before.peak, masked_scores.max(axis=-1))
        shrink = jnp.exp(before.peak - peak)
        weights = jnp.exp(masked_scores - peak[..., None])
        mixed = _product("bkgts,bksd->bkgtd", weights.astype(v.dtype), v)
        after = SoftmaxSums(
            before.mixed * shrink[..., None] + mixed,
            before.total * shrink + weights.sum(axis=-1),
            peak,
        )
        return SoftmaxSums(
            *(_put(x, new, query_start) for x, new in zip(summed, after, strict=True))
        )

    return walk(pairs.count, add, summed)


def merge_at(summed: SoftmaxSums, output: jax.Array, log_sum: jax.Array, start: Any) -> SoftmaxSums:
    """Merges the attention output over additional keys into the sums, from query ``start`` on.

    ``output`` and ``log_sum`` are grouped like the sums; 0 and −inf for a query that saw no key.
    """
    before = SoftmaxSums(*(block_at(x, start, log_sum.shape[_SEQ]) for x in summed))
    peak = jnp.maximum(before.peak, log_sum)
    shrink, weight = jnp.exp(before.peak - peak), jnp.exp(log_sum - peak)
    mixed = before.mixed * shrink[..., None] + output.astype(jnp.float32) * weight[..., None]
    after = SoftmaxSums(mixed, before.total * shrink + weight, peak)
    return SoftmaxSums(*(_put(x, new, start) for x, new in zip(summed, after, strict=True)))


def slope(output: jax.Array, gradient: jax.Array) -> jax.Array:
    """Returns ``sum(output · gradient)`` over the last dim in float32 (D in FlashAttention)."""
    return jnp.sum(output.astype(jnp.float32) * gradient.astype(jnp.float32), axis=-1)


def gradients_of_pairs(
    gradients: Gradients, saved: Saved, held: jax.Array, pairs: BlockPairs, scores: Scores
) -> Gradients:
    """Adds the gradients of these pairs; the arguments are those of ``attend_pairs``."""
    unstacked = (held[0], held[1])

    def add(number: jax.Array, gradients: Gradients) -> Gradients:
        return gradients_of_pair(gradients, saved, unstacked, pairs.pair(number), scores)[0]

    return walk(pairs.count, add, gradients)


def gradients_of_pair(
    gradients: Gradients, saved: Saved, held: Sequence[jax.Array], pair: BlockPair, scores: Scores
) -> tuple[Gradients, jax.Array]:
    """Adds the gradients of one pair, and also returns ``ds``, the gradient of the softmax's input.

    With the attention weights ``p = exp(score − log_sum)`` and the gradient ``g`` of the output:
    ``dv += pᵀ g``, ``ds = p (g vᵀ − slope)``, ``dq += ds k / sqrt(d)``, ``dk += dsᵀ q / sqrt(d)``.
    With a soft cap, ``ds`` is multiplied by its derivative for ``dq`` and ``dk``.
    """
    q, g, log_sum, slope = (block_at(x, pair.queries, scores.block) for x in saved)
    k, v = (block_at(x, pair.keys, scores.block, _SEQ - 1) for x in held)
    raw_scores = scores.of(q, k)
    weights = jnp.exp(scores.masked(raw_scores, pair) - log_sum[..., None])
    d_logits = weights * (_product("bkgtd,bksd->bkgts", g, v) - slope[..., None])
    d_scores = d_logits * scores.slope(raw_scores)
    d_scores = (d_scores * scores.factor(q)).astype(q.dtype)
    new = Gradients(
        _product("bkgts,bksd->bkgtd", d_scores, k),
        _product("bkgts,bkgtd->bksd", d_scores, q),
        _product("bkgts,bkgtd->bksd", weights.astype(g.dtype), g),
    )
    sums = Gradients(
        add_at(gradients.query, new.query, pair.queries),
        add_at(gradients.key, new.key, pair.keys, _SEQ - 1),
        add_at(gradients.value, new.value, pair.keys, _SEQ - 1),
    )
    return sums, d_logits


def walk[T](count: Any, add: Callable[[jax.Array, T], T], start: T) -> T:
    """``jax.lax.fori_loop(0, count, add, start)``, but never converted to a scan.

    If a scan over constant indices is differentiated or checkpointed inside the scan over layers,
    JAX hoists the computation that depends only on these indices out of the layer loop. That would
    store the masks of all pairs, [count, batch, kv_heads, group, block, block].
    """

    def body(carry: tuple[jax.Array, T]) -> tuple[jax.Array, T]:
        return carry[0] + 1, add(*carry)

    return jax.lax.while_loop(lambda carry: carry[0] < count, body, (jnp.int32(0), start))[1]


def _product(formula: str, x: jax.Array, y: jax.Array) -> jax.Array:
    return jnp.einsum(formula, x, y, preferred_element_type=jnp.float32)


def block_at(x: jax.Array, start: jax.Array, size: int, dim: int = _SEQ) -> jax.Array:
    """The ``size`` positions of ``x`` from ``start`` on."""
    return jax.lax.dynamic_slice_in_dim(x, start, size, dim)


def _put(x: jax.Array, part: jax.Array, start: jax.Array, dim: int = _SEQ) -> jax.Array:
    return jax.lax.dynamic_update_slice_in_dim(x, part, start, dim)


def add_at(x: jax.Array, part: jax.Array, start: jax.Array, dim: int = _SEQ) -> jax.Array:
    """Adds ``part`` to the positions of ``x`` from ``start`` on."""
    return _put(x, block_at(x, start, part.shape[dim], dim) + part, start, dim)
