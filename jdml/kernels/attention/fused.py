"""Ring attention that runs cuDNN's kernel on each tile.

The kernel returns the output and the log-sum-exp of a tile, which are merged into the running sums
of ``blocks.py``. Its backward pass gets the merged results. It stores no scores, so a tile can
cover all of a device's positions.

Segment ids and sliding windows need an explicit mask array with one element per score. Tiles are
then limited to ``cudnn.MAX_MASKED`` positions, so that memory stays linear in the length of the
sequence.

With causal attention, a round's keys may all be masked. A GPU's host would have to wait for the
device to decide whether to skip a round (one step of the ring). In contiguous order a device
therefore computes the masked rounds too, and discards them. This takes no longer, because the last
device has no round to skip.

``held`` has the keys and values of a round, ``[2, batch, kv_heads, local seq, head_dim]``.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.kernels.attention import cudnn
from jdml.kernels.attention.backends import CUDNN, MASKED_CUDNN, TILED
from jdml.kernels.attention.blocks import (
    BlockPair,
    BlockPairs,
    Gradients,
    SoftmaxSums,
    add_at,
    all_pairs,
    block_at,
    causal_pairs,
    grouped,
    merge_at,
    ungrouped,
    walk,
)
from jdml.kernels.attention.cudnn import Kernel
from jdml.kernels.attention.form import Arrays, Residuals
from jdml.kernels.attention.implementations import Form
from jdml.kernels.attention.mask import Limits, Mask
from jdml.kernels.attention.ring import Ring
from jdml.kernels.attention.visible import Band
from jdml.kernels.backends import choose_backend

_SEQ = 2  # dim of [batch, heads, seq, ...]


class _Calls(NamedTuple):
    """Calls of one kernel, for ``pairs`` of tiles of ``size`` positions.

    ``used``: True, or a bool scalar that is False if the results are to be discarded.
    """

    kernel: Kernel
    pairs: BlockPairs
    size: int
    mask: Mask
    used: Any = True

    def inputs(
        self, pair: BlockPair, query: jax.Array, held: Any
    ) -> tuple[Arrays, jax.Array | None]:
        """The kernel's arguments for a pair; ``held`` are keys and values."""
        key, value = (block_at(x, pair.keys, self.size, _SEQ) for x in held)
        mask = self.mask.block(pair.queries, pair.keys, self.size)
        arrays = (block_at(query, pair.queries, self.size, _SEQ), key, value)
        return arrays, None if mask is None else mask[:, 0]


@dataclass(frozen=True)
class FusedRing(Ring):
    """Ring attention with cuDNN; see the module docstring. It sends the same bytes as ``Ring``."""

    def check(self, heads: int, length: int) -> None:
        """See ``ShardedAttention``; ``fits`` is the only condition."""

    def fits(self, device: Any, form: Form, length: int, limits: Limits) -> bool:
        """Checks whether cuDNN runs all tiles of ``length`` positions per device."""
        chunk = length // self.num_chunks
        is_masked = needs_mask(limits)
        if not (masked_block(chunk) > 0 if is_masked else chunk % 2 == 0):
            return False
        backends = (MASKED_CUDNN if is_masked else CUDNN, TILED)
        bands = (Band(after=0), Band()) if self.causal else (Band(),)
        forms = (form._replace(band=band, has_pairs=is_masked) for band in bands)
        return all(choose_backend(backends, device, x).backend is not TILED for x in forms)

    def attend_round(
        self, number: Any, summed: SoftmaxSums, queries: jax.Array, held: jax.Array, limits: Limits
    ) -> SoftmaxSums:
        """Merges the keys and values ``held`` in round ``number`` into the sums; see ``Ring``."""
        for calls in self._calls(number, held.shape[-2], limits):

            def add(index: jax.Array, summed: SoftmaxSums, calls: _Calls = calls) -> SoftmaxSums:
                pair = calls.pairs.pair(index)
                arrays, mask = calls.inputs(pair, ungrouped(queries), held)
                output, log_sum = calls.kernel.forward(arrays, mask)
                used = jnp.asarray(calls.used) if mask is None else calls.used & mask.any(-1)
                output = jnp.where(used[..., None], output, 0)
                log_sum = jnp.where(used, log_sum, -jnp.inf)
                output, log_sum = (grouped(x, held.shape[2]) for x in (output, log_sum))
                return merge_at(summed, output, log_sum, pair.queries)

            summed = walk(calls.pairs.count, add, summed)
        return summed

    def for_backward(self, kept: Residuals, gradient: jax.Array) -> Any:
        """See ``ShardedAttention``."""
        return kept.query, kept.output, kept.log_sum, gradient

    def gradients_of_round(
        self, number: Any, sums: Gradients, saved: Any, held: jax.Array, limits: Limits
    ) -> Gradients:
        """Adds the gradients of round ``number`` to ``sums``; see ``Ring``."""
        query, *per_query = saved
        for calls in self._calls(number, held.shape[-2], limits):

            def add(index: jax.Array, sums: Gradients, calls: _Calls = calls) -> Gradients:
                pair = calls.pairs.pair(index)
                results = (block_at(x, pair.queries, calls.size, _SEQ) for x in per_query)
                tile_grads = calls.kernel.backward(*calls.inputs(pair, query, held), *results)
                new = Gradients(
                    *(jnp.where(calls.used, x, 0).astype(jnp.float32) for x in tile_grads)
                )
                return Gradients(
                    add_at(sums.query, grouped(new.query, held.shape[2]), pair.queries),
                    add_at(sums.key, new.key, pair.keys, _SEQ),
                    add_at(sums.value, new.value, pair.keys, _SEQ),
                )

            sums = walk(calls.pairs.count, add, sums)
        return sums

    def _calls(self, number: Any, length: int, limits: Limits) -> Iterator[_Calls]:
        """Yields the kernel calls for the keys of round ``number``; round 0 has the local keys."""
        has_local_keys = isinstance(number, int) and number == 0
        size = length if has_local_keys or not self.causal else length // self.num_chunks
        if needs_mask(limits):
            size = masked_block(length // self.num_chunks)
        mask = Mask(*self.labels_of_round(number, length, limits), False, limits.window)
        non_causal = _Calls(Kernel(False), all_pairs(length, length, size), size, mask)
        if not self.causal:
            yield non_causal
        elif has_local_keys:
            # Only tiles on the diagonal need the causal kernel.
            diagonal = BlockPairs(length // size, lambda i: BlockPair(i * size, i * size))
            yield _Calls(Kernel(True), diagonal, size, mask)
            if size < length:
                # The tiles below the diagonal form a smaller triangle, shifted down by one tile.
                count, pair = causal_pairs(length - size, size)
                below = BlockPairs(count, lambda i: BlockPair(pair(i).queries + size, pair(i).keys))
                yield non_causal._replace(pairs=below)
        elif self.order == "zigzag":
            yield non_causal._replace(pairs=self.pairs_of_round(number, length, size))
        else:
            # The keys come from `number` devices back. If that wraps around the ring, they follow
            # all local queries, and the results are discarded.
            yield non_causal._replace(used=number <= jax.lax.axis_index(self.axis))


def needs_mask(limits: Limits) -> bool:
    """Checks whether the kernel needs an explicit mask array for these segments and window."""
    return limits.segments is not None or limits.window is not None


def masked_block(chunk: int) -> int:
    """The largest even divisor of ``chunk`` that a masked call takes; 0 if all are tiny."""
    limit = min(chunk, cudnn.MAX_MASKED)
    sizes = range(limit, limit // 8, -1)
    return next((size for size in sizes if size % 2 == 0 and chunk % size == 0), 0)
