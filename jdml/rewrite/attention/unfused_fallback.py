"""Fused attention that repeats the model's own operations for the queries where it may differ.

These are the queries whose hidden keys may get weight (see ``logits``). Each device finds its own
after the kernel has run, and computes the scores of only those strips that have one. All of this is
inside one ``call_kernel``, so every analysis of the loss still sees independent samples.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.models.attention.form import KEPT, Arrays
from jdml.models.attention.implementations import HUGE, Saved
from jdml.models.attention.visible import Span
from jdml.models.attention.whole import Pass
from jdml.rewrite.attention.mask_expressions import MaskExpression, MaskInputs
from jdml.rewrite.attention.masks import StructuredMask
from jdml.sharding.kernel import call_kernel
from jdml.sharding.region import unify_varying_axes

_QUERY_BLOCK_SIZE = 64
"""The number of queries whose scores exist at once."""
_MARGIN = 50.0
"""A logit that is this far below the log-sum-exp of its row has a weight below 1e-21."""

_OPERATIONS: dict[str, Callable[..., Any]] = {
    "convert": lambda x: x,
    "mul": jnp.multiply,
    "div": jnp.divide,
    "add": jnp.add,
    "sub": jnp.subtract,
    "keep": lambda x, mask, filler: jnp.where(mask, x, filler),
    "hide": lambda x, mask, filler: jnp.where(mask, filler, x),
    "peak": lambda x, *_: x - jax.lax.stop_gradient(x.max(axis=-1, keepdims=True)),
    "softmax": lambda x: jnp.exp(x) / jnp.exp(x).sum(axis=-1, keepdims=True),
}


class FallbackOp(NamedTuple):
    """A ``scores.Term`` whose operands are expressions."""

    name: str
    dtype: Any
    operands: tuple[MaskExpression, ...] = ()


class UnfusedFallback(NamedTuple):
    """The model's operations, and what tells the queries that need them.

    Attributes:
      steps: The operations between the two matmuls.
      ceiling: The highest filler of a hidden logit.
      unknown: Added arrays, each with a limit. Only 0 and the numbers beyond it make a mask.
    """

    ops: tuple[FallbackOp, ...]
    max_fill: float
    unverified_masks: tuple[tuple[MaskExpression, float], ...]

    def attend(
        self, fused: Pass, visible: StructuredMask, arrays: Arrays, sources: Sequence[jax.Array]
    ) -> jax.Array:
        """The model's attention; ``sources`` are the arrays that the expressions read."""
        kernel = _KernelWithFallback(fused, visible, self, tuple(x.dtype for x in sources))
        query, key, value, *bits = unify_varying_axes(*arrays, *map(_bitcast_to_int, sources))
        return _attend(kernel, (query, key, value), bits)


def _bitcast_to_int(x: jax.Array) -> jax.Array:
    """The floats of a kernel are split by their positions, but masks have to stay whole."""
    is_float = jnp.issubdtype(x.dtype, jnp.floating)
    return x.view(f"int{8 * x.dtype.itemsize}") if is_float else x


@dataclasses.dataclass(frozen=True)
class _KernelWithFallback:
    """A kernel like ``Pass``. A log-sum-exp of ``HUGE`` marks the model's own rows."""

    fused: Pass
    mask: StructuredMask
    fallback: UnfusedFallback
    source_dtypes: tuple[Any, ...]

    def results(self, arrays: Arrays, _: Any, saved: Saved | None) -> list[Any]:
        return self.fused.results(arrays, self.mask.placeholders, saved)

    def is_custom_call(self, device: Any, arrays: Arrays, _: Any, saved: Any) -> bool:
        return self.fused.is_custom_call(device, arrays, self.mask.placeholders, saved)

    def run(
        self, device: Any, on_shards: bool, arrays: Arrays, bits: Any, saved: Saved | None
    ) -> list[jax.Array]:
        pairs = zip(bits, self.source_dtypes, strict=True)
        inputs = MaskInputs.for_all_queries(
            [x if x.dtype == to else x.view(to) for x, to in pairs], *arrays[:2]
        )
        masks = self.mask.evaluate(inputs)
        run = functools.partial(self.fused.run, device, on_shards, arrays, masks)
        if saved is None:
            return self._correct_output(arrays, inputs, *run(None))
        is_own = saved.log_sum[..., None] == HUGE
        # These rows may hold NaN, which their weights of 0 in the kernel would not remove.
        output, gradient = (jnp.where(is_own, 0, x) for x in (saved.output, saved.gradient))
        of_others = run(Saved(output, saved.log_sum, gradient))
        return self._correct_gradients(arrays, inputs, is_own, saved.gradient, of_others)

    def _correct_output(
        self, arrays: Arrays, inputs: MaskInputs, output: jax.Array, log_sum: jax.Array
    ) -> list[jax.Array]:
        query, key, value = arrays

        def replace(rows: Span, is_own: jax.Array, output: jax.Array) -> jax.Array:
            new = self._attend_unfused(
                inputs._replace(queries=rows), rows.of(query, -2), key, value
            )
            return _update_flagged_queries(output, rows, is_own, new)

        is_own = ~self._is_kernel_exact(arrays, inputs, log_sum[..., None])
        return [
            _loop_over_flagged_blocks(is_own, replace, output),
            jnp.where(is_own[..., 0], HUGE, log_sum),
        ]

    def _correct_gradients(
        self, arrays: Arrays, inputs: MaskInputs, is_own: jax.Array, gradient: jax.Array, start: Any
    ) -> list[jax.Array]:
        query, key, value = arrays

        def add(rows: Span, is_own: jax.Array, sums: Any) -> list[jax.Array]:
            of_strip = functools.partial(self._attend_unfused, inputs._replace(queries=rows))
            _, pull_back = jax.vjp(of_strip, rows.of(query, -2), key, value)
            of_query, *others = pull_back(jnp.where(is_own, rows.of(gradient, -2), 0))
            others = [x + jnp.float32(new) for x, new in zip(sums[1:], others, strict=True)]
            return [_update_flagged_queries(sums[0], rows, is_own, of_query), *others]

        sums = _loop_over_flagged_blocks(is_own, add, [start[0], *map(jnp.float32, start[1:])])
        return [x.astype(query.dtype) for x in sums]

    def _is_kernel_exact(self, arrays: Arrays, inputs: MaskInputs, log_sum: jax.Array) -> jax.Array:
        """For each query, whether the model gives its hidden keys no weight."""
        query, key = (jnp.linalg.norm(jnp.float32(x), axis=-1, keepdims=True) for x in arrays[:2])
        largest = self.fused.scale * query * key.max(axis=-2, keepdims=True)  # Cauchy-Schwarz
        # The ceiling may have been rounded to 16 bits.
        is_proved = log_sum > largest + 0.98 * self.fallback.max_fill + _MARGIN
        if self.mask.queries is not None:
            is_proved &= self.mask.queries(inputs)
        for added, limit in self.fallback.unverified_masks:
            x = added(inputs)
            is_mask = (x == 0) | (x <= limit if limit < 0 else x >= limit)
            is_proved &= is_mask.all(axis=-1, keepdims=True)
        return is_proved

    def _attend_unfused(
        self, inputs: MaskInputs, query: jax.Array, key: jax.Array, value: jax.Array
    ) -> jax.Array:
        key, value = key[..., 0, :, :], value[..., 0, :, :]
        with jax.default_matmul_precision(self.fused.precision):
            x = jnp.einsum("...gtd,...sd->...gts", query, key, preferred_element_type=jnp.float32)
            for name, dtype, operands in self.fallback.ops:
                x = _OPERATIONS[name](x.astype(dtype), *(y(inputs) for y in operands))
            return jnp.einsum("...gts,...sd->...gtd", x.astype(value.dtype), value)


def _loop_over_flagged_blocks(is_own: jax.Array, update: Callable[..., Any], start: Any) -> Any:
    """``state = update(rows, their marks, state)`` until each marked row was passed once."""
    length = is_own.shape[-2]
    size = min(_QUERY_BLOCK_SIZE, length)

    def next_strip(carry: Any) -> Any:
        is_waiting, state = carry
        rows = Span(jnp.minimum(is_waiting.argmax(), length - size), size)
        # The last strip may overlap the one before it.
        marks = rows.of(is_own, -2) & rows.of(is_waiting, -2)
        is_later = jnp.arange(length).reshape(is_waiting.shape) >= rows.start + size
        return is_waiting & is_later, update(rows, marks, state)

    is_waiting = is_own.any(axis=tuple(range(is_own.ndim - 2)), keepdims=True)
    return jax.lax.while_loop(lambda carry: carry[0].any(), next_strip, (is_waiting, start))[1]


def _update_flagged_queries(
    x: jax.Array, rows: Span, is_own: jax.Array, new: jax.Array
) -> jax.Array:
    new = jnp.where(is_own, new, rows.of(x, -2))
    return jax.lax.dynamic_update_slice_in_dim(x, new, rows.start, x.ndim - 2)


def _attend_fwd(kernel: _KernelWithFallback, arrays: Arrays, bits: Any) -> Any:
    results = call_kernel(kernel, arrays[0].ndim - 2, arrays, bits, None)
    output, log_sum = checkpoint_name(results, KEPT)
    return output, (arrays, bits, output, log_sum)


def _attend_bwd(kernel: _KernelWithFallback, kept: Any, gradient: jax.Array) -> Any:
    arrays, bits, output, log_sum = kept
    saved = Saved(output, log_sum, gradient)
    return tuple(call_kernel(kernel, output.ndim - 2, arrays, bits, saved)), None


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _attend(kernel: _KernelWithFallback, arrays: Arrays, bits: Any) -> jax.Array:
    return _attend_fwd(kernel, arrays, bits)[0]


_attend.defvjp(_attend_fwd, _attend_bwd)
