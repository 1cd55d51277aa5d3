"""The loop shared by Ulysses and gathered attention, which fetch keys and values incrementally.

The sequence is sharded over K devices, and is subdivided in three ways:

A *piece* is the unit of communication: a few tiles of every device's keys and values.

The next piece is sent while the current one is processed. In the backward pass the gradients of a
piece are returned as soon as they are computed. A device therefore stores at most two pieces of
keys and one of gradients. With 2K pieces this is as much as its own keys, so that all memory is
O(seq / K).

With a causal mask, late keys of a chunk need less work than early ones: tile b of n tiles is
visible to n − b tiles of its own chunk. A piece therefore combines early and late tiles, b and
n − 1 − b (in zig-zag order, of the device's other chunk), which together are visible to n + 1
tiles. All pieces then need equal work, and no masked tiles are computed.
"""

import abc
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.kernels.attention.blocks import (
    BlockPair,
    BlockPairs,
    Gradients,
    Saved,
    SoftmaxSums,
    attend_pairs,
    block_at,
    causal_pairs,
    gradients_of_pairs,
)
from jdml.kernels.attention.form import ShardedAttention
from jdml.kernels.attention.mask import Labels, Limits

_SEQ = 2  # dim of keys [batch, kv_heads, seq, head_dim]

NO_PAIRS = BlockPairs(0, lambda i: BlockPair(0 * i, 0 * i))


class ChunkPairs(NamedTuple):
    """The (query chunk, key chunk) pairs that a device must compute.

    Query chunks are indexed locally, and key chunks across all devices in device order.

    Attributes:
      own: the diagonal, where chunks attend to themselves under the causal mask. There is one entry
        per shard, which holds the indices of the shard's first chunk.
      earlier: the pairs whose key chunk precedes the query chunk; without a causal mask, all pairs.
    """

    own: BlockPairs
    earlier: BlockPairs


class KeyPieces(NamedTuple):
    """The partitioning of a device's positions into chunks, tiles and pieces.

    Attributes:
      chunks: number of chunks on a device, 2 in zig-zag order, else 1.
      blocks: number of tiles in a chunk.
      size: number of positions in a tile.
      pieces: number of pieces of the keys; 1, or ``chunks · blocks`` is a multiple of 2 · pieces.
    """

    chunks: int
    blocks: int
    size: int
    pieces: int

    @property
    def half(self) -> int:
        """The number of early tiles in a piece, which equals the number of late ones."""
        return self.chunks * self.blocks // (2 * self.pieces)

    def take(self, x: jax.Array, number: Any) -> jax.Array:
        """Extracts piece ``number`` from a device's [batch, kv_heads, seq / K, head_dim]."""
        if self.pieces == 1:
            return x
        halves = [block_at(x, at, self.half * self.size, _SEQ) for at in self._starts(x, number)]
        return jnp.concatenate(halves, _SEQ)

    def put(self, x: jax.Array, piece: jax.Array, number: Any) -> jax.Array:
        """Replaces piece ``number`` in ``x``; the inverse of ``take``."""
        if self.pieces == 1:
            return piece
        for at, half in zip(self._starts(x, number), jnp.split(piece, 2, _SEQ), strict=True):
            x = jax.lax.dynamic_update_slice_in_dim(x, half, at, _SEQ)
        return x

    def pairs(self, number: Any, meeting: ChunkPairs) -> BlockPairs:
        """Lists the (query tile, key tile) pairs to compute for piece ``number``.

        The pairs within the chunks of ``meeting.own`` come first. Each chunk pair of
        ``meeting.earlier`` then adds all its query tiles times its key tiles in this piece. Key
        positions are relative to the fetched piece.

        For every query, the first pair contains a key that is not masked: the first key of its
        chunk or its own position. ``attend_pairs`` requires this.
        """
        per_chunk = self.blocks // self.pieces  # key tiles of each chunk in a piece
        diagonal = self._diagonal_pairs(number)
        pairs_per_chunk = self.blocks * per_chunk
        num_own = meeting.own.count * diagonal.count

        def pair(index: Any) -> BlockPair:
            # The index is traced, so decode it for both cases and select with `is_own`.
            is_own, rest = index < num_own, index - num_own
            within = diagonal.pair(index % diagonal.count)
            at = rest % pairs_per_chunk
            earlier = BlockPair(at // per_chunk * self.size, at % per_chunk * self.size)
            own_chunks = meeting.own.pair(index // diagonal.count)
            chunks = zip(own_chunks, meeting.earlier.pair(rest // pairs_per_chunk), strict=True)
            query_chunk, key_chunk = (jnp.where(is_own, a, b) for a, b in chunks)
            queries, keys = (jnp.where(is_own, a, b) for a, b in zip(within, earlier, strict=True))
            return BlockPair(
                query_chunk * (self.blocks * self.size) + queries,
                key_chunk * (per_chunk * self.size) + keys,
            )

        return BlockPairs(num_own + meeting.earlier.count * pairs_per_chunk, pair)

    def _diagonal_pairs(self, number: Any) -> BlockPairs:
        """Lists the tile pairs of piece ``number`` whose queries and keys are in the same chunk."""
        if self.chunks == self.pieces == 1:
            return causal_pairs(self.blocks * self.size, self.size)
        to_late = (self.chunks - 1) * self.blocks  # tiles from first to last chunk

        def pair(index: Any) -> BlockPair:
            # A row covers one early key tile and its late partner. Its columns are the query tiles
            # that see them: `late + 1` for the early tile, then `early + 1` for the late one.
            row, column = index // (self.blocks + 1), index % (self.blocks + 1)
            early = number * self.half + row
            late = self.blocks - 1 - early
            is_early = column <= late
            query = jnp.where(is_early, early + column, column - 1)
            query_tile = query + jnp.where(is_early, 0, to_late)
            key_tile = jnp.where(is_early, row, 2 * self.half - 1 - row)
            return BlockPair(query_tile * self.size, key_tile * self.size)

        return BlockPairs(self.half * (self.blocks + 1), pair)

    def _starts(self, x: jax.Array, number: Any) -> tuple[Any, Any]:
        """The start positions of the early and of the late tiles of a piece."""
        half = self.half * self.size
        return number * half, x.shape[_SEQ] - (number + 1) * half


@dataclass(frozen=True)
class InPieces(ShardedAttention):
    """Base class of ``Gathered`` and ``Ulysses``, which receive keys in pieces."""

    @abc.abstractmethod
    def fetch(self, pair: jax.Array) -> jax.Array:
        """Receives a piece of keys and values from all devices.

        Its argument is this device's contribution, [2, batch, kv_heads, piece, head_dim]. The
        result has the contributions of all devices, in order, for the heads of this device's
        queries."""

    @abc.abstractmethod
    def return_gradients(self, pair: jax.Array, like: jax.Array) -> jax.Array:
        """The gradient of ``fetch``, summed over the devices.

        Its argument is float32 with the shape of the result of ``fetch``. The result has the shape
        of the argument of ``fetch``, and the dtype of ``like``."""

    @abc.abstractmethod
    def meeting(self) -> ChunkPairs:
        """Lists the key chunks to which each query chunk on this device attends."""

    def cut(self, length: int) -> KeyPieces:
        """Splits a device's ``length`` positions into up to 2K pieces of whole tiles."""
        chunks, size = self.num_chunks, self.block_of(length)
        blocks = length // chunks // size
        most = 2 * self.axis_size if self.axis_size > 1 else 1
        pieces = max(p for p in range(1, most + 1) if p == 1 or chunks * blocks % (2 * p) == 0)
        return KeyPieces(chunks, blocks, size, pieces)

    @abc.abstractmethod
    def labels_of_queries(self, length: int, limits: Limits) -> Labels:
        """Returns the positions and segment ids of the queries that this device processes.

        ``length`` is the number of positions in a shard.
        """

    def attend(
        self, queries: jax.Array, key: jax.Array, value: jax.Array, limits: Limits
    ) -> SoftmaxSums:
        """Computes the running sums over all keys.

        Args:
          queries: [batch, kv_heads, group, seq, head_dim], the queries that this device processes.
          key, value: [batch, kv_heads, seq / K, head_dim], for the positions of this device.
          limits: segments and window, for all positions.
        """

        def meet(number: Any, summed: SoftmaxSums, held: jax.Array, *work: Any) -> SoftmaxSums:
            return attend_pairs(summed, queries, held, *work)

        return self._over_pieces(meet, SoftmaxSums.initial(queries), key, value, limits)

    def gradients(
        self, saved: Saved, key: jax.Array, value: jax.Array, limits: Limits
    ) -> Gradients:
        """Gradients of queries (float32), and of the device's keys and values, in their dtype."""
        pieces = self.cut(key.shape[_SEQ])

        def meet(number: Any, sums: Gradients, held: jax.Array, *work: Any) -> Gradients:
            zeros = Gradients.zeros(saved.query, held[0])._replace(query=sums.query)
            d_query, *d_kv = gradients_of_pairs(zeros, saved, held, *work)
            d_key, d_value = self.return_gradients(jnp.stack(d_kv), key)
            return Gradients(
                d_query,
                pieces.put(sums.key, d_key, number),
                pieces.put(sums.value, d_value, number),
            )

        zeros = Gradients(
            jnp.zeros_like(saved.query, jnp.float32), jnp.zeros_like(key), jnp.zeros_like(value)
        )
        return self._over_pieces(meet, zeros, key, value, limits)

    def _over_pieces(
        self, meet: Callable[..., Any], sums: Any, key: jax.Array, value: jax.Array, limits: Limits
    ) -> Any:
        """Folds ``meet(number, sums, piece, pairs, scores)`` over the pieces, with prefetching."""
        length = key.shape[_SEQ]
        split, chunk_pairs = self.cut(length), self.meeting()
        query_labels, all_labels = (
            self.labels_of_queries(length, limits),
            self.labels(length, limits),
        )

        def fetch(number: Any) -> jax.Array:
            return self.fetch(jnp.stack([split.take(key, number), split.take(value, number)]))

        def take_labels(x: jax.Array, number: Any) -> jax.Array:
            # [batch or 1, K, seq / K, 1]: each device's labels are sliced like its keys.
            parts = x.reshape(len(x), self.axis_size, length, 1)
            return split.take(parts, number).reshape(len(x), -1)

        def process_piece(number: Any, sums: Any, held: jax.Array) -> Any:
            pairs = split.pairs(number, chunk_pairs)
            keys = jax.tree.map(lambda x: take_labels(x, number), all_labels)
            scores = self.scores(length, query_labels, keys, limits, self.causal)
            return meet(number, sums, held, pairs, scores)

        def prefetch_and_process(number: Any, carry: Any) -> Any:
            arriving = fetch(number + 1)
            return process_piece(number, *carry), arriving

        # The last piece is processed after the loop, because nothing is left to prefetch.
        return process_piece(
            split.pieces - 1,
            *jax.lax.fori_loop(0, split.pieces - 1, prefetch_and_process, (sums, fetch(0))),
        )
