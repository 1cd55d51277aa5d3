"""Dynamic loss scaling, which keeps small float16 gradients from underflowing to zero.

    gradients = d(scale · loss)/d(params) / scale
    any of them not finite, on any worker:  no step; scale / factor
    ``growth_every`` finite steps in a row: scale · factor

The smallest positive float16 number is 6e-8 and the largest 65,504. The scale lifts small gradients
above the first and is reduced when gradients exceed the second. bfloat16 has the range of float32
and needs no scale, so ``make_step`` rejects one if nothing in the loss is float16. Scales are
powers of two, which cause no rounding errors.

Reference: Micikevicius et al., "Mixed Precision Training", 2018, section 3.2. Optax's
``apply_if_finite`` checks only the gradients that it receives, which differ between workers before
they are exchanged. Here all workers' gradients are checked before the exchange.
"""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import JaxprEqn

from jdml._checks import check_int, check_number, refuse
from jdml._typing import PyTree
from jdml.communicate.branch import choose, first_branch
from jdml.communicate.wire import mark_varying
from jdml.step.build.gradients.scaled import INITIAL_SCALE, unscale

BRANCH = "finite"

AGREEMENT_SCOPE = "jdml.loss_scale"
"""The ``jax.named_scope`` in which the workers agree on skipping a step."""


class DynamicLossScaleState(NamedTuple):
    """State of :func:`dynamic_loss_scale`; equal on all workers except for ``inner``.

    Attributes:
      loss_scale: float32 ``[]``, the factor for the next step's loss.
      finite_steps: int32 ``[]``, number of finite steps since the scale last changed.
      skipped_steps: int32 ``[]``, number of skipped steps so far.
      metrics: ``loss_scale`` and ``skipped_steps`` for the log, and ``branch.finite``, which is 0
        if the last step was skipped and 1 otherwise.
      inner: State of the chain.
    """

    loss_scale: jax.Array
    finite_steps: jax.Array
    skipped_steps: jax.Array
    metrics: dict[str, jax.Array]
    inner: PyTree


def dynamic_loss_scale(
    tx: optax.GradientTransformation,
    axis: str | tuple[str, ...],
    *,
    initial: float = INITIAL_SCALE,
    growth_every: int = 2000,
    factor: float = 2.0,
    least: float = 1.0,
    most: float = 2.0**24,
) -> optax.GradientTransformationExtraArgs:
    """Applies the chain ``tx`` to gradients of a scaled loss; ``make_step`` scales the loss.

    It must wrap the whole chain, as in
    ``dynamic_loss_scale(optax.chain(mean_gradients("data"), optax.adamw(3e-4)), "data")``, because
    a skipped step must leave parameters, moments, counters and residuals unchanged. If gradients
    are not finite on one worker, all workers skip the step. The step number and the random keys
    still advance; the model state does not change.

    Keep the parameters in float32. Gradients of float16 parameters are rounded to float16 again
    after the division by the scale, so that values below 6e-8 become 0.

    Bytes per round: one float32 is summed over the workers. A skipped step sends nothing else.

    Args:
      tx: An Optax chain.
      axis: The worker axis (or axes), as in ``make_step``; a step without workers ignores it.
      initial: Initial scale; a power of two.
      growth_every: Number of consecutive finite steps after which the scale is increased.
      factor: Factor by which the scale is increased or reduced; a power of two greater than 1.
      least: Smallest scale; a power of two.
      most: Largest scale; a power of two.

    Raises:
      ValueError: a scale or the factor is not a power of two, or not ``least <= initial <= most``.
    """
    for name, value in dict(initial=initial, factor=factor, least=least, most=most).items():
        # Exactly the powers of two have the mantissa 0.5.
        if not (math.isfinite(value) and value > 0 and math.frexp(value)[0] == 0.5):
            refuse("dynamic_loss_scale", name, value, "a power of two", "others would round")
    check_number("dynamic_loss_scale", "factor", factor, above=1)
    check_number("dynamic_loss_scale", "initial", initial, least=least, most=most)
    check_int("dynamic_loss_scale", "growth_every", growth_every)
    inner_tx = optax.with_extra_args_support(tx)

    def init(params: PyTree) -> DynamicLossScaleState:
        scale, zero = jnp.float32(initial), jnp.int32(0)
        metrics = {**_make_metrics(scale, zero), **first_branch(BRANCH)}
        return DynamicLossScaleState(scale, zero, zero, metrics, inner_tx.init(params))

    def update(
        updates: PyTree, state: DynamicLossScaleState, params: PyTree | None = None, **extra: Any
    ) -> tuple[PyTree, DynamicLossScaleState]:
        scale = state.loss_scale
        finite = all_finite(updates)
        # Count the workers with non-finite gradients, so that all skip together. `wire` is the
        # communication context that the training step passes to the chain.
        if (wire := extra.get("wire")) is None or wire.has_workers:
            with jax.named_scope(AGREEMENT_SCOPE):
                finite = jax.lax.psum(mark_varying(jnp.where(finite, 0.0, 1.0), axis), axis) == 0
        gradients = unscale(updates, scale)

        def taken() -> tuple[PyTree, PyTree]:
            return inner_tx.update(gradients, state.inner, params, **extra)

        def skipped() -> tuple[PyTree, PyTree]:
            shapes = jax.eval_shape(taken)[0]
            # Adding -0.0 leaves every number unchanged, zeros of both signs included.
            return jax.tree.map(lambda s: jnp.full(s.shape, -0.0, s.dtype), shapes), state.inner

        (updates, inner), branch_metrics = choose(BRANCH, finite, (skipped, taken))
        finite_steps = jnp.where(finite, state.finite_steps + 1, 0)
        grows = finite_steps >= growth_every
        scale = jnp.where(
            finite,
            jnp.where(grows, jnp.minimum(scale * factor, most), scale),
            jnp.maximum(scale / factor, least),
        )
        skipped_steps = state.skipped_steps + jnp.where(finite, 0, 1)
        metrics = {**_make_metrics(scale, skipped_steps), **branch_metrics}
        finite_steps = jnp.where(grows, 0, finite_steps)
        return updates, DynamicLossScaleState(scale, finite_steps, skipped_steps, metrics, inner)

    return _LossScaledTransformation(init, update)


class _LossScaledTransformation(optax.GradientTransformationExtraArgs):
    """The result of :func:`dynamic_loss_scale`."""


def has_loss_scale(tx: optax.GradientTransformation) -> bool:
    """Checks whether ``tx`` is the result of :func:`dynamic_loss_scale`."""
    return isinstance(tx, _LossScaledTransformation)


def with_loss_scale(
    tx: optax.GradientTransformation, axis: str | tuple[str, ...]
) -> optax.GradientTransformation:
    """Wraps ``tx`` in a default :func:`dynamic_loss_scale`, unless it is already wrapped."""
    return tx if has_loss_scale(tx) else dynamic_loss_scale(tx, axis)


def check_outermost(opt_state: PyTree) -> None:
    """Raises ``ValueError`` if the scale is inside a chain, whose other parts would never skip."""
    has_scale = any(
        map(_is_loss_scale_state, jax.tree.leaves(opt_state, is_leaf=_is_loss_scale_state))
    )
    if has_scale and not _is_loss_scale_state(opt_state):
        raise ValueError(
            "step: dynamic_loss_scale is inside another transformation, whose state would "
            "change even in skipped steps. Put it around the whole chain: "
            "dynamic_loss_scale(optax.chain(...), axis)."
        )


def check_float16(equations: Iterable[JaxprEqn]) -> None:
    """Raises ``ValueError`` if no equation of the traced loss produces a float16 array."""
    results = (var.aval for equation in equations for var in equation.outvars)
    if not any(getattr(x, "dtype", None) == jnp.float16 for x in results):
        raise ValueError(
            "step: dynamic_loss_scale, but nothing in the loss is float16: float32 and "
            "bfloat16 have the range to do without. Leave it out, or compute in float16."
        )


def all_finite(tree: PyTree) -> jax.Array:
    """Checks whether all leaves are free of NaNs and infinities."""
    return jnp.all(jnp.stack([jnp.all(jnp.isfinite(x)) for x in jax.tree.leaves(tree)]))


def _make_metrics(scale: jax.Array, skipped_steps: jax.Array) -> dict[str, jax.Array]:
    return {"loss_scale": scale, "skipped_steps": skipped_steps.astype(jnp.float32)}


def _is_loss_scale_state(x: Any) -> bool:
    return isinstance(x, DynamicLossScaleState)
