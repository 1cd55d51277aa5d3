"""Forward and backward passes of attention on one device: cuDNN, splash, or a loop over tiles.

``whole.py`` selects an implementation when the program is lowered. A ``Band`` is a static causal or
sliding-window mask, and ``Masks`` holds the masks that are arrays.

Queries are [batch, kv_heads, group, queries, head_dim], and keys and values [batch, kv_heads, 1,
keys, head_dim]. A forward pass returns the output and the float32 log-sum-exp of the scores. For a
query that sees no key the latter is below ``-HUGE``, and the output is undefined. The backward pass
gets ``HUGE`` in its place, which makes all weights of that query 0.
"""

import abc
import collections
import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml.models.attention import blocks, cudnn, splash
from jdml.models.attention.form import Arrays
from jdml.models.attention.fused import masked_block
from jdml.models.attention.visible import Band, Masks, Span, padded, padded_mask, visible

HUGE = 1e30
_CPU_BLOCK, _BLOCK = 128, 512  # on a CPU the scores of a tile fit in the cache


class Saved(NamedTuple):
    """The results of the forward pass, and the gradient of its output."""

    output: jax.Array
    log_sum: jax.Array
    gradient: jax.Array


@dataclasses.dataclass(frozen=True)
class Implementation(abc.ABC):
    """Attention with the scores ``scale · q kᵀ``; it pads lengths to a ``multiple``.

    ``forward`` and ``backward`` pad ``arrays = (query, key, value)``, call the subclass's
    ``_forward`` or ``_backward``, and slice the padding off the results.
    """

    band: Band
    scale: float
    multiple: int

    @abc.abstractmethod
    def _forward(self, arrays: Arrays, masks: Masks) -> tuple[jax.Array, jax.Array]: ...

    @abc.abstractmethod
    def _backward(self, arrays: Arrays, masks: Masks, saved: Saved) -> Arrays: ...

    def forward(self, arrays: Arrays, masks: Masks) -> list[jax.Array]:
        """The output and the log-sum-exp, for any lengths."""
        length = arrays[0].shape[3]
        return [x[:, :, :, :length] for x in self._forward(*self._padded(arrays, masks))]

    def backward(self, arrays: Arrays, masks: Masks, saved: Saved) -> list[jax.Array]:
        """The gradients of ``arrays``, for any lengths."""
        # A padded query has a gradient of 0, so it adds nothing to those of the keys.
        saved = Saved(*map(self._rounded_up, saved))
        gradients = self._backward(*self._padded(arrays, masks), saved)
        pairs = zip(gradients, arrays, strict=True)
        return [g[:, :, :, : x.shape[3]].astype(x.dtype) for g, x in pairs]

    def _rounded_up(self, x: jax.Array) -> jax.Array:
        """Pads the position dim (dim 3) to the next multiple of ``self.multiple``."""
        return padded(x, x.shape[3] + -x.shape[3] % self.multiple, 3)

    def _padded(self, arrays: Arrays, masks: Masks) -> tuple[Arrays, Masks]:
        num_queries, num_keys = (x.shape[3] for x in arrays[:2])
        query, key, value = map(self._rounded_up, arrays)
        # Padded keys need a mask, unless causality already hides them from every real query.
        hides_padding = self.band.after == 0 and num_queries <= num_keys
        if key.shape[3] > num_keys and masks.keys is None and not hides_padding:
            masks = masks._replace(keys=jnp.ones((1, 1, 1, 1, num_keys), bool))
        masks = jax.tree.map(lambda x: padded_mask(x, query.shape[3], key.shape[3]), masks)
        return (query, key, value), masks


def kernel_for(
    device: Any, dtype: Any, head_dim: int, softcap: float | None = None, is_masked: bool = False
) -> Literal["splash", "cudnn"] | None:
    """Returns the name of the device's fused kernel, or None; see also ``cudnn.supports``."""
    if device.platform == "tpu":
        return None if jnp.dtype(dtype) == jnp.float16 else "splash"
    fits = cudnn.runs_on(device) and cudnn.supports(dtype, head_dim, softcap, is_masked, device)
    return "cudnn" if fits else None


def with_kernel(
    device: Any, band: Band, scale: float, arrays: Arrays, masks: Masks
) -> Implementation | None:
    """Returns an implementation with a fused kernel, or None; ``arrays`` may be abstract."""
    query, key, _ = arrays
    is_square = query.shape[-2] == key.shape[-2]
    # cuDNN's built-in mask is causal, with or without a window. All other masks need an array. So
    # does an odd number of keys, which must be padded because JAX rejects its backward pass.
    is_built_in = (band == Band() and key.shape[-2] % 2 == 0) or (band.after == 0 and is_square)
    is_masked = not is_built_in or any(x is not None for x in masks)
    kernel = kernel_for(device, query.dtype, query.shape[-1], is_masked=is_masked)
    if kernel == "splash" and masks.pairs is None and (is_square or band == Band()):
        return Splash(band, scale, 128)
    if kernel == "cudnn":
        return (MaskedCudnn if is_masked else Cudnn)(band, scale, 2)
    return None


def in_blocks(device: Any, band: Band, scale: float, arrays: Arrays) -> Implementation:
    """Returns the portable loop over tiles, with the tile size that needs the least padding."""
    length = min(x.shape[-2] for x in arrays)
    count = math.ceil(length / (_CPU_BLOCK if device.platform == "cpu" else _BLOCK))
    return Blocks(band, scale, math.ceil(length / count))


def _touched_blocks(band: Band, num_queries: int, num_keys: int, size: int) -> np.ndarray:
    """int32 [pairs, 2]: the first query and key of each pair of tiles that the band touches."""
    rows, columns = np.mgrid[:num_queries:size, :num_keys:size]
    is_needed = np.ones(rows.shape, bool)
    if band.before is not None:
        is_needed &= columns + size > rows - band.before
    if band.after is not None:
        is_needed &= columns < rows + size + band.after
    return np.stack([rows[is_needed], columns[is_needed]], axis=1).astype(np.int32)


def _by_head(*arrays: jax.Array) -> Any:
    """[batch, kv_heads, group, ...] → [batch, heads, ...]."""
    return tuple(map(blocks.ungrouped, arrays))


def _by_group(arrays: Any, kv_heads: int) -> Any:
    """The inverse of ``_by_head``."""
    return tuple(blocks.grouped(x, kv_heads) for x in arrays)


class Cudnn(Implementation):
    """cuDNN's kernel with its built-in causal and sliding-window masks."""

    def _kernel(self) -> cudnn.Kernel:
        window = None if self.band.before is None else self.band.before + 1
        return cudnn.Kernel(self.band.after == 0, window, self.scale)

    def _forward(self, arrays: Arrays, masks: Masks) -> tuple[jax.Array, jax.Array]:
        return _by_group(self._kernel().forward(_by_head(*arrays), None), arrays[0].shape[1])

    def _backward(self, arrays: Arrays, masks: Masks, saved: Saved) -> Arrays:
        gradients = self._kernel().backward(_by_head(*arrays), None, *_by_head(*saved))
        return _by_group(gradients, arrays[0].shape[1])


class _Call(NamedTuple):
    """A call of cuDNN for some queries and keys."""

    kernel: cudnn.Kernel
    queries: Span
    keys: Span


class MaskedCudnn(Implementation):
    """cuDNN's kernel with an array as its mask.

    Long sequences take a call for each pair of tiles that the band touches, so that the array
    stays small.
    """

    def _forward(self, arrays: Arrays, masks: Masks) -> tuple[jax.Array, jax.Array]:
        query = arrays[0]

        def run(call: _Call) -> tuple[jax.Array, jax.Array]:
            parts, mask = self._inputs(call, arrays, masks)
            output, log_sum = call.kernel.forward(parts, mask)
            log_sum = jnp.where(mask.any(axis=-1), log_sum, -jnp.inf)
            return _by_group((output, log_sum), query.shape[1])

        def add(call: _Call, sums: blocks.SoftmaxSums) -> blocks.SoftmaxSums:
            output, log_sum = run(call)
            output = jnp.where(log_sum[..., None] == -jnp.inf, 0, output)
            return blocks.merge_at(sums, output, log_sum, call.queries.start)

        if single := self._single_call(arrays):
            return run(single)
        sums = self._over_blocks(query.shape[3], add, blocks.SoftmaxSums.initial(query))
        return _by_group(sums.finish(query.dtype), query.shape[1])

    def _backward(self, arrays: Arrays, masks: Masks, saved: Saved) -> Arrays:
        def run(call: _Call) -> Arrays:
            saved_slices = _by_head(*(call.queries.of(x, 3) for x in saved))
            gradients = call.kernel.backward(*self._inputs(call, arrays, masks), *saved_slices)
            return _by_group(gradients, arrays[0].shape[1])

        def add(call: _Call, sums: Any) -> Any:
            starts = (call.queries.start, call.keys.start, call.keys.start)
            return tuple(map(blocks.add_at, sums, map(jnp.float32, run(call)), starts))

        if single := self._single_call(arrays):
            return run(single)
        zeros = tuple(jnp.zeros_like(x, jnp.float32) for x in arrays)
        return self._over_blocks(arrays[0].shape[3], add, zeros)

    def _inputs(self, call: _Call, arrays: Arrays, masks: Masks) -> tuple[Arrays, jax.Array]:
        """Returns one call's slices of query, key and value, and its mask, with ungrouped heads."""
        (query, key, value), (_, rows, columns) = arrays, call
        mask = visible(self.band, masks, rows, columns)
        assert mask is not None
        # Read the mask as [batch, kv_heads, group, queries, keys]. It keeps a single head if all
        # heads share it, and is otherwise broadcast to all of them.
        batch, *heads = ((1,) * 5 + mask.shape)[-5:-2]
        heads = [1, 1] if heads == [1, 1] else list(query.shape[1:3])
        (mask,) = _by_head(jnp.broadcast_to(mask, (batch, *heads, rows.size, columns.size)))
        return _by_head(rows.of(query, 3), columns.of(key, 3), columns.of(value, 3)), mask

    def _single_call(self, arrays: Arrays) -> _Call | None:
        """Returns one call for all positions, or None if tiling is both needed and possible."""
        rows, columns = (x.shape[3] for x in arrays[:2])
        if rows == columns and 0 < masked_block(rows) < rows:
            return None
        # Told that the mask is causal, the kernel skips half of the scores.
        kernel = cudnn.Kernel(self.band.after == 0 and rows == columns, None, self.scale)
        return _Call(kernel, Span(0, rows), Span(0, columns))

    def _over_blocks(self, length: int, add: Callable[[_Call, Any], Any], sums: Any) -> Any:
        """Folds ``add(call, sums)`` over the pairs of tiles that the band touches."""
        size = masked_block(length)
        starts = _touched_blocks(self.band, length, length, size)
        # Only tiles on the diagonal use the causal kernel. That flag is static, so causal and other
        # tiles run in separate loops.
        is_causal = (starts[:, 0] == starts[:, 1]) & (self.band.after == 0)

        def of_pair(causal: bool, number: jax.Array, sums: Any) -> Any:
            rows, columns = jnp.asarray(starts[is_causal == causal])[number]
            kernel = cudnn.Kernel(causal, None, self.scale)
            return add(_Call(kernel, Span(rows, size), Span(columns, size)), sums)

        for causal, count in collections.Counter(is_causal.tolist()).items():
            sums = blocks.walk(count, functools.partial(of_pair, causal), sums)
        return sums


class Splash(Implementation):
    """JAX's kernel for TPUs. Padding and segments become its segment ids."""

    def _forward(self, arrays: Arrays, masks: Masks) -> tuple[jax.Array, jax.Array]:
        results = splash.forward(*self._arguments(arrays, masks))
        return _by_group(results, arrays[0].shape[1])

    def _backward(self, arrays: Arrays, masks: Masks, saved: Saved) -> Arrays:
        query_gradient, *others = splash.backward(
            *self._arguments(arrays, masks), *_by_head(*saved)
        )
        return _by_group((query_gradient * self.scale, *others), arrays[0].shape[1])

    def _arguments(self, arrays: Arrays, masks: Masks) -> tuple[Band, Arrays, Any]:
        """Returns the band, the arrays with scaled queries, and (query ids, key ids) or None."""
        query, key, value = _by_head(*arrays)
        arrays = (query * self.scale, key, value)
        if masks.segments is None and masks.keys is None:
            return self.band, arrays, None
        # shape[::2] is (batch, positions).
        query_ids, key_ids = (jnp.zeros(x.shape[::2], jnp.int32) for x in (query, key))
        if masks.segments is not None:
            query_ids = key_ids = query_ids + masks.segments[:, 0, 0, :, 0]
        if masks.keys is not None:
            # Hide padded keys by giving them a segment id that no query has.
            padding = 1 if masks.segments is None else _unused_number(query_ids)
            key_ids = jnp.where(masks.keys[:, 0, 0, 0], key_ids, padding)
        return self.band, arrays, (query_ids, key_ids)


def _unused_number(segments: jax.Array) -> jax.Array:
    """Returns a segment id that does not occur in each example, int32 [batch, 1]."""
    ordered = jnp.sort(segments)
    # The differences wrap around in int32. If all ids are equal, the first id plus 1 is unused.
    steps = jnp.roll(ordered, -1, axis=-1) - ordered
    has_gap = (steps != 0) & (steps != 1)
    return jnp.take_along_axis(ordered, has_gap.argmax(axis=-1, keepdims=True), axis=-1) + 1


class _BlockMask(NamedTuple):
    """The masks, as ``blocks.Scores`` reads them."""

    band: Band
    masks: Masks

    def block(self, queries: Any, keys: Any, size: int) -> jax.Array | None:
        return visible(self.band, self.masks, Span(queries, size), Span(keys, size))


class Blocks(Implementation):
    """A loop over the pairs of tiles that the band touches."""

    def _forward(self, arrays: Arrays, masks: Masks) -> tuple[jax.Array, jax.Array]:
        query = arrays[0]
        sums = blocks.SoftmaxSums.initial(query)
        sums = blocks.attend_pairs(sums, query, *self._work(arrays, masks))
        return _by_group(sums.finish(query.dtype), query.shape[1])

    def _backward(self, arrays: Arrays, masks: Masks, saved: Saved) -> Arrays:
        (query, key, _), (output, log_sum, gradient) = arrays, saved
        of_queries = blocks.Saved(query, gradient, log_sum, blocks.slope(output, gradient))
        zeros = blocks.Gradients.zeros(query, key[:, :, 0])
        grads = blocks.gradients_of_pairs(zeros, of_queries, *self._work(arrays, masks))
        return grads.query, grads.key[:, :, None], grads.value[:, :, None]

    def _work(self, arrays: Arrays, masks: Masks) -> tuple[Any, blocks.BlockPairs, blocks.Scores]:
        """Returns ``(key, value)``, the tile pairs to visit, and the settings of their scores."""
        (query, key, value), size = arrays, self.multiple
        starts = jnp.asarray(_touched_blocks(self.band, query.shape[3], key.shape[3], size))
        pairs = blocks.BlockPairs(len(starts), lambda number: blocks.BlockPair(*starts[number]))
        scores = blocks.Scores(size, _BlockMask(self.band, masks), scale=self.scale)
        return (key[:, :, 0], value[:, :, 0]), pairs, scores
