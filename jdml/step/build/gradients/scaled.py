"""Differentiates a float16 loss with a loss scale that is found anew in each step.

float16 underflows below 6e-8 and overflows above 65,504, so the loss is multiplied by a scale
before differentiation. The Trainer stores its scale, and skips a step that overflows (see
``jdml.train.dynamic_loss_scale``). A step that the user wrote can do neither. Its gradient is
instead repeated until it is in range::

    gradients = grad(2**15 * loss) / 2**15      # usually the only attempt
    if they overflow, or all are tiny:          # up to twice
        repeat with a better scale
    if they still do, or the loss overflows:
        repeat in bfloat16, which has the range of float32

All attempts are iterations of one loop, so the program holds one gradient in each dtype. A NaN that
does not come from float16 also appears in bfloat16, and is returned as on one device.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.sharding.programs.collectives import counted_branches, counted_loop
from jdml.step.build.gradients.interface import Gradient, GradientInputs, Gradients
from jdml.tracing.call import trace_call
from jdml.tracing.interpret import evaluate

INITIAL_SCALE = 2.0**15

_NUM_FLOAT16_ATTEMPTS = 3
_FACTOR_AFTER_OVERFLOW = 2.0**-8
_MAX_FACTOR = 2.0**32

# The largest entry of a scaled gradient must reach the first value, and a repetition aims for the
# second. The gradients of activations are far smaller than this entry, and must not underflow.
_MIN_MAGNITUDE = 1.0
_TARGET_MAGNITUDE = 2.0**10


class _Attempt(NamedTuple):
    """One differentiation of the loss.

    Attributes:
      remaining: The number of further attempts, of which the last is in bfloat16.
      scale: The loss scale of this attempt.
      next_scale: That of the next attempt in float16.
      results: The leaves of the scaled ``Gradients``.
    """

    remaining: jax.Array
    scale: jax.Array
    next_scale: jax.Array
    results: list[Any]


class ScaledGradient(Gradient):
    """The unscaled gradient of the first attempt that is within the range of its dtype.

    Args:
      in_float16, in_bfloat16: The gradient of the same loss in these two precisions.
      worker_axis: The manual mesh axis of the data-parallel replicas, if any. They all make the
        same attempts, because their losses may communicate.
    """

    def __init__(
        self, in_float16: Gradient, in_bfloat16: Gradient, worker_axis: str | None
    ) -> None:
        self.config = in_float16.config
        self._in_float16 = in_float16
        self._in_bfloat16 = in_bfloat16
        self._worker_axis = worker_axis

    def __call__(self, inputs: GradientInputs) -> Gradients:
        def differentiate(scale: jax.Array, is_last: jax.Array) -> Any:
            # This scope only tells reports that the float16 branch is the one that usually runs.
            with counted_branches("bfloat16", runs=(1, 0), iterations=1):
                return jax.lax.cond(
                    is_last,
                    lambda: self._in_bfloat16(inputs),
                    lambda: self._in_float16(inputs._replace(scale=scale)),
                )

        # The loop needs the types of the results before its first iteration.
        traced = trace_call(differentiate, jnp.float32(1), jnp.bool_(False))

        def attempt(previous: _Attempt) -> _Attempt:
            is_last = previous.remaining == 1
            scale = jnp.where(is_last, 1.0, previous.next_scale)
            results = evaluate(traced.jaxpr, [scale, is_last])
            loss_size, magnitude = self._measure(traced.rebuild(results))
            remaining = previous.remaining - 1
            # No scale helps if the forward pass overflows.
            remaining = jnp.where(jnp.isfinite(loss_size), remaining, jnp.minimum(remaining, 1))
            is_in_range = jnp.isfinite(loss_size + magnitude) & (magnitude >= _MIN_MAGNITUDE)
            remaining = jnp.where(is_in_range, 0, remaining)
            return _Attempt(remaining, scale, _correct_scale(scale, magnitude), results)

        unused = [jnp.zeros(aval.shape, aval.dtype) for aval in traced.jaxpr.out_avals]
        scale = jnp.float32(INITIAL_SCALE)
        start = _Attempt(jnp.int32(_NUM_FLOAT16_ATTEMPTS + 1), scale, scale, unused)
        with counted_loop([1]):  # Reports on time and traffic describe the usual step.
            final = jax.lax.while_loop(lambda latest: latest.remaining > 0, attempt, start)
        result: Gradients = traced.rebuild(final.results)
        return result.replace(gradients=unscale(result.gradients, final.scale))

    def _measure(self, result: Gradients) -> jax.Array:
        """Returns the magnitudes of the loss and of the gradients, on the worker that has most."""
        magnitudes = jnp.stack([_find_magnitude(result.loss), _find_magnitude(result.gradients)])
        if self._worker_axis is None:
            return magnitudes
        return jax.lax.pmax(magnitudes, self._worker_axis)


def unscale(gradients: PyTree, scale: jax.Array) -> PyTree:
    """Returns ``gradients / scale`` in their own dtypes, dividing in at least float32."""

    def divide(gradient: jax.Array) -> jax.Array:
        wide = gradient.astype(jnp.promote_types(gradient.dtype, scale.dtype))
        return (wide / scale).astype(gradient.dtype)

    return jax.tree.map(divide, gradients)


def _find_magnitude(tree: PyTree) -> jax.Array:
    """Returns the largest absolute entry, or inf if any entry is a NaN."""
    magnitude = jnp.float32(0)
    for array in jax.tree.leaves(tree):
        # A maximum across devices may drop a NaN.
        entries = jnp.where(jnp.isnan(array), jnp.inf, jnp.abs(array))
        magnitude = jnp.maximum(magnitude, entries.max(initial=0).astype(jnp.float32))
    return magnitude


def _correct_scale(scale: jax.Array, magnitude: jax.Array) -> jax.Array:
    """Returns a better scale. It is a power of two, and so causes no rounding errors."""
    growth = jnp.minimum(_TARGET_MAGNITUDE / magnitude, _MAX_FACTOR)
    growth = jax.lax.reduce_precision(growth, exponent_bits=8, mantissa_bits=0)
    return scale * jnp.where(jnp.isfinite(magnitude), growth, _FACTOR_AFTER_OVERFLOW)
