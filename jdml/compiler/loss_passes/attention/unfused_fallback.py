"""Runs a fused attention kernel, then recomputes the queries where the model would differ.

A fused kernel gives masked keys a weight of exactly 0. A model that masks with a finite fill value,
as in ``scores + (1 - mask) * -10000``, can give them weight: when all keys of a query are masked,
or when a score is large enough to outweigh the fill value. To preserve the results of such a model,
the attention fusion pass uses this fallback. At run time, each device:

1. runs the fused kernel;
2. flags the queries whose masked keys might get weight, using the kernel's log-sum-exp;
3. recomputes the flagged queries with the model's original, unfused operations. It does so one
   block of queries at a time, and skips blocks without a flagged query.

A bias may contain such a fill value too, so attention with a bias always runs this way.

The backward pass corrects the gradients in the same way. All steps run inside one ``call_kernel``
primitive, so jdml's analyses of the loss still see that the examples are independent.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.compiler.loss_passes.attention.mask_expressions import MaskExpression, MaskInputs
from jdml.compiler.loss_passes.attention.masks import StructuredMask
from jdml.kernels.attention.bias import Bias, from_operand, to_operand
from jdml.kernels.attention.derivatives import AttentionKernel, Floats, call_attention
from jdml.kernels.attention.form import Arrays
from jdml.kernels.attention.implementations import HUGE, Saved
from jdml.kernels.attention.visible import Band, Masks, Span
from jdml.kernels.attention.whole import Pass
from jdml.sharding.operations.kernel_exchange import RepeatedKeys
from jdml.sharding.operations.region import unify_varying_axes
from jdml.tracing.scopes import QUERY_BLOCKS_SCOPE

_QUERY_BLOCK_SIZE = 64
"""The number of queries whose scores are materialized at a time."""
_MARGIN = 50.0
"""A logit that is this far below the log-sum-exp of its row has a weight below 1e-21."""
_MAX_PEAK = 8192.0
"""A query whose largest bias is this far from 0 is flagged, since its scores are rounded away."""

_OPERATIONS: dict[str, Callable[..., Any]] = {
    "convert": lambda x: x,
    "mul": jnp.multiply,
    "div": jnp.divide,
    "add": jnp.add,
    "sub": jnp.subtract,
    "tanh": jnp.tanh,
    "keep": lambda x, mask, fill: jnp.where(mask, x, fill),
    "hide": lambda x, mask, fill: jnp.where(mask, fill, x),
    "peak": lambda x, *_: x - jax.lax.stop_gradient(x.max(axis=-1, keepdims=True)),
    "softmax": lambda x: jnp.exp(x) / jnp.exp(x).sum(axis=-1, keepdims=True),
}
"""The implementation of each ``FallbackOp`` name. The caller performs the cast of "convert"."""


class FallbackOp(NamedTuple):
    """One of the model's operations on the scores, with expressions for its other operands."""

    name: str
    dtype: Any
    operands: tuple[MaskExpression, ...] = ()


class BiasTerm(NamedTuple):
    """Adds ``factor`` times the source with the index ``source``, which ``read`` returns."""

    source: int
    read: MaskExpression
    factor: float


class UnfusedFallback(NamedTuple):
    """The model's unfused computation, and the thresholds that decide which queries need it.

    Attributes:
      ops: The operations between the two matmuls.
      max_fill: The highest fill value of a masked logit, after scaling.
      unverified_masks: ``(additive mask, limit)`` pairs whose values are only known at run time. A
        query is flagged unless each of its mask entries is 0 or reaches the limit.
      biases: The terms of the kernel's bias. Only their sources get a gradient.
      folded_factor: The constant that was moved from the query and key into the kernel's scale.
    """

    ops: tuple[FallbackOp, ...]
    max_fill: float
    unverified_masks: tuple[tuple[MaskExpression, float], ...]
    biases: tuple[BiasTerm, ...]
    folded_factor: float = 1.0

    def attend(
        self, fused: Pass, mask: StructuredMask, qkv: Arrays, sources: Sequence[jax.Array]
    ) -> jax.Array:
        """Computes attention with the ``fused`` kernel and this fallback.

        ``sources`` are the arrays, such as padding, from which the mask expressions are evaluated.
        """
        kernel = _KernelWithFallback(fused, mask, self, tuple(x.dtype for x in sources))
        inputs = MaskInputs.for_all_queries(sources, *qkv[:2])
        source_bits: list[Any] = list(map(_bitcast_to_int, sources))
        floats = list(qkv)
        for term in self.biases:
            floats.append(to_operand(term.read(inputs), inputs.num_keys))
            source_bits[term.source] = None
        leaves, tree = jax.tree.flatten((floats, source_bits))
        output, _ = call_attention(kernel, *jax.tree.unflatten(tree, unify_varying_axes(*leaves)))
        return output


def _bitcast_to_int(x: jax.Array) -> jax.Array:
    """Reinterprets a float mask source as integers.

    A kernel's float operands can be sharded along the sequence, but masks must stay unsharded.
    """
    is_float = jnp.issubdtype(x.dtype, jnp.floating)
    return x.view(f"int{8 * x.dtype.itemsize}") if is_float else x


@dataclasses.dataclass(frozen=True)
class _KernelWithFallback(AttentionKernel):
    """A kernel for ``call_kernel`` that wraps ``fused`` and corrects the flagged queries.

    The forward pass communicates the flags to the backward pass by setting the saved log-sum-exp of
    flagged queries to the sentinel ``HUGE``. ``floats`` are the operands with a gradient: query,
    key, value and the bias terms. ``source_bits`` has None in place of those terms.
    """

    fused: Pass
    mask: StructuredMask
    fallback: UnfusedFallback
    source_dtypes: tuple[Any, ...]

    @property
    def repeated_keys(self) -> RepeatedKeys:
        return self.fused.repeated_keys

    @property
    def band(self) -> Band:
        return self.fused.band

    def is_custom_call(self, device: Any, floats: Floats, _: Any, saved: Any) -> bool:
        return self.fused.is_custom_call(device, floats[:4], self.mask.placeholders, saved)

    @jax.named_scope(QUERY_BLOCKS_SCOPE)
    def attend_unfused(self, floats: Floats, masks: Any) -> jax.Array:
        query, key, value = floats[:3]
        inputs = self._make_inputs(floats, masks)
        length = query.shape[-2]
        size = min(_QUERY_BLOCK_SIZE, length)

        def attend_from(start: jax.Array) -> jax.Array:
            block = Span(start, size)
            block_inputs = inputs._replace(queries=block)
            return self._attend_block(block_inputs, block.of(query, -2), key, value)

        # The last block may overlap the previous one.
        starts = jnp.minimum(jnp.arange(0, length, size), length - size)
        blocks = jax.lax.map(jax.checkpoint(attend_from, prevent_cse=False), starts)
        rows = jnp.moveaxis(blocks, 0, -3).reshape(*query.shape[:-2], -1, value.shape[-1])
        num_before_last = rows.shape[-2] - size
        last_rows = rows[..., num_before_last - length :, :]
        return jnp.concatenate([rows[..., :num_before_last, :], last_rows], axis=-2)

    def run(
        self, device: Any, on_shards: bool, floats: Any, source_bits: Any, saved: Saved | None
    ) -> list[jax.Array]:
        """Returns ``[output, log_sum]`` if ``saved`` is None, or else the floats' gradients."""
        qkv: Any = tuple(floats[:3])
        inputs = self._make_inputs(floats, source_bits)
        terms = list(map(from_operand, floats[3:]))
        masks = self.mask.evaluate(inputs)
        bias, pull_back_bias = jax.vjp(self._sum_terms, terms)
        fused_floats = qkv if bias is None else (*qkv, bias)
        run = functools.partial(self.fused.run, device, on_shards, fused_floats, masks)
        if saved is None:
            output, log_sum = run(None)
            flagged = ~self._is_kernel_exact(qkv, inputs, masks, bias, log_sum[..., None])
            output = self._correct_output(qkv, inputs, flagged, output)
            return [output, jnp.where(flagged[..., 0], HUGE, log_sum)]
        flagged = saved.log_sum[..., None] == HUGE
        # The kernel gives flagged queries zero weights, but 0 * NaN is NaN, so zero them here.
        output, gradient = (jnp.where(flagged, 0, x) for x in (saved.output, saved.gradient))
        grads = run(Saved(output, saved.log_sum, gradient))
        if bias is not None:
            (grads[3:],) = pull_back_bias(grads[3])
        grads = self._correct_gradients([*qkv, *terms], inputs, flagged, saved.gradient, grads)
        return [*grads[:3], *(to_operand(grad, inputs.num_keys) for grad in grads[3:])]

    def _make_inputs(self, floats: Floats, source_bits: Any) -> MaskInputs:
        """Restores the sources of the masks and biases from the kernel's operands."""
        sources = []
        for bits, dtype in zip(source_bits, self.source_dtypes, strict=True):
            sources.append(bits if bits is None or bits.dtype == dtype else bits.view(dtype))
        terms = list(map(from_operand, floats[3:]))
        return self._with_terms(MaskInputs.for_all_queries(sources, *floats[:2]), terms)

    def _with_terms(self, inputs: MaskInputs, terms: Sequence[jax.Array]) -> MaskInputs:
        """Returns the inputs with these arrays as the sources of the bias terms."""
        sources = list(inputs.arrays)
        for term, array in zip(self.fallback.biases, terms, strict=True):
            sources[term.source] = array
        return inputs._replace(arrays=sources)

    def _sum_terms(self, terms: Sequence[jax.Array]) -> jax.Array | None:
        """Returns the bias in the layout that ``fused`` takes, or None without terms."""
        total = None
        for term, array in zip(self.fallback.biases, terms, strict=True):
            scaled = array if term.factor == 1 else jnp.float32(array) * term.factor
            total = scaled if total is None else jnp.float32(total) + jnp.float32(scaled)
        return None if total is None else to_operand(total, total.shape[-1])

    def _correct_output(
        self, qkv: Arrays, inputs: MaskInputs, flagged: jax.Array, output: jax.Array
    ) -> jax.Array:
        """Overwrites the kernel's output for the flagged queries."""
        query, key, value = qkv

        def replace(block: Span, flagged: jax.Array, output: jax.Array) -> jax.Array:
            new = self._attend_block(
                inputs._replace(queries=block), block.of(query, -2), key, value
            )
            return _update_flagged_queries(output, block, flagged, new)

        return _loop_over_flagged_blocks(flagged, replace, output)

    def _correct_gradients(
        self,
        floats: Sequence[jax.Array],
        inputs: MaskInputs,
        flagged: jax.Array,
        gradient: jax.Array,
        kernel_grads: Any,
    ) -> list[jax.Array]:
        """Adds the contribution of the flagged queries to the kernel's gradients."""
        query, *others = floats

        def add(block: Span, flagged: jax.Array, grads: Any) -> list[jax.Array]:
            def attend_block(*floats: jax.Array) -> jax.Array:
                block_inputs = self._with_terms(inputs._replace(queries=block), floats[3:])
                return self._attend_block(block_inputs, *floats[:3])

            _, pull_back = jax.vjp(attend_block, block.of(query, -2), *others)
            query_grad, *new_grads = pull_back(jnp.where(flagged, block.of(gradient, -2), 0))
            sums = [x + jnp.float32(new) for x, new in zip(grads[1:], new_grads, strict=True)]
            return [_update_flagged_queries(grads[0], block, flagged, query_grad), *sums]

        grads = _loop_over_flagged_blocks(
            flagged, add, [kernel_grads[0], *map(jnp.float32, kernel_grads[1:])]
        )
        return [grad.astype(x.dtype) for grad, x in zip(grads, floats, strict=True)]

    def _is_kernel_exact(
        self, qkv: Arrays, inputs: MaskInputs, masks: Masks, bias: Any, log_sum: jax.Array
    ) -> jax.Array:
        """Returns True for each query whose masked keys provably get a negligible weight."""
        query_norm, key_norm = (
            jnp.linalg.norm(jnp.float32(x), axis=-1, keepdims=True) for x in qkv[:2]
        )
        # By the Cauchy-Schwarz inequality, no score of a query exceeds this bound.
        max_score = self.fused.scale * query_norm * key_norm.max(axis=-2, keepdims=True)
        if bias is not None:
            bias = from_operand(bias)
            # The kernel's log-sum-exp is relative to the largest bias of a visible key.
            peak = Bias.of(bias, self.fused.band, masks, inputs.queries.size).peak
            log_sum = jnp.where(abs(peak) < _MAX_PEAK, log_sum + peak, -jnp.inf)
            max_score += jnp.float32(bias).max(axis=-1, keepdims=True, initial=0)
        # The factor 0.98 allows for the rounding of the fill value to 16 bits.
        is_exact = log_sum > max_score + 0.98 * self.fallback.max_fill + _MARGIN
        if self.mask.queries is not None:
            is_exact &= self.mask.queries(inputs)
        for additive_mask, limit in self.fallback.unverified_masks:
            x = additive_mask(inputs)
            is_mask = (x == 0) | (x <= limit if limit < 0 else x >= limit)
            is_exact &= is_mask.all(axis=-1, keepdims=True)
        return is_exact

    def _attend_block(
        self, inputs: MaskInputs, query: jax.Array, key: jax.Array, value: jax.Array
    ) -> jax.Array:
        """Computes attention for one block of queries with the model's original operations."""
        # Dims: g = query heads that share a key head, t = queries, s = keys, d = head dim.
        key, value = key[..., 0, :, :], value[..., 0, :, :]
        with jax.default_matmul_precision(self.fused.precision):
            x = jnp.einsum("...gtd,...sd->...gts", query, key, preferred_element_type=jnp.float32)
            x *= self.fallback.folded_factor
            for name, dtype, operands in self.fallback.ops:
                x = _OPERATIONS[name](x.astype(dtype), *(y(inputs) for y in operands))
            return jnp.einsum("...gts,...sd->...gtd", x.astype(value.dtype), value)


def _loop_over_flagged_blocks(
    flagged: jax.Array, update: Callable[..., Any], initial_state: Any
) -> Any:
    """Runs ``state = update(block, block_flags, state)`` on blocks with flagged queries.

    Each block starts at the first unprocessed flagged query, or earlier if it would run past the
    end. Each query is flagged in at most one call. Returns the final state.
    """
    length = flagged.shape[-2]
    size = min(_QUERY_BLOCK_SIZE, length)

    def process_block(carry: Any) -> Any:
        is_pending, state = carry
        block = Span(jnp.minimum(is_pending.argmax(), length - size), size)
        # The last block may overlap the previous one, so exclude queries that are already done.
        block_flags = block.of(flagged, -2) & block.of(is_pending, -2)
        is_later = jnp.arange(length).reshape(is_pending.shape) >= block.start + size
        return is_pending & is_later, update(block, block_flags, state)

    is_pending = flagged.any(axis=tuple(range(flagged.ndim - 2)), keepdims=True)
    return jax.lax.while_loop(
        lambda carry: carry[0].any(), process_block, (is_pending, initial_state)
    )[1]


def _update_flagged_queries(
    x: jax.Array, block: Span, flagged: jax.Array, new: jax.Array
) -> jax.Array:
    """Returns ``x`` with the flagged queries of one block replaced by ``new``."""
    new = jnp.where(flagged, new, block.of(x, -2))
    return jax.lax.dynamic_update_slice_in_dim(x, new, block.start, x.ndim - 2)
