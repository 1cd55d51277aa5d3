"""Exchanges gradients multiplied by the learning rate, so that error feedback loses nothing."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_number
from jdml._typing import PyTree


class StepUnitsState(NamedTuple):
    """State of :func:`in_step_units`.

    Attributes:
      steps: int32, number of steps taken.
      inner: State of the exchange; its residual includes the learning rate.
    """

    steps: jax.Array
    inner: Any


def in_step_units(
    exchange: optax.GradientTransformation,
    learning_rate: float | Callable[[jax.Array], jax.Array | float],
) -> optax.GradientTransformationExtraArgs:
    """Runs an exchange on ``learning_rate * gradient``, and divides the result by that rate.

    An exchange is an Optax transformation that averages gradients over the workers. Some exchanges
    store values for later steps: the residual of :func:`~jdml.communicate.error_feedback`, or the
    unsent elements of ``dgc``. If these are gradients, they are multiplied by the learning rate of
    the later step that sends them, and part of them is lost if the learning rate falls. With this
    function the stored values already include the learning rate, ``p = gamma_t g + e``, and nothing
    is lost::

        optax.chain(
            in_step_units(mean_gradients("data", error_feedback(top_k(0.01))), schedule),
            optax.sgd(schedule, momentum=0.9),
        )

    For SGD with momentum, ``optax.chain(optax.sgd(schedule, momentum=0.9), mean_gradients(...))``
    has the same effect, with a separate momentum on each worker. Do not use this function before
    Adam or gradient clipping: after the learning rate falls, stored values are returned larger than
    gradients, by the ratio of the learning rates. At a constant learning rate there is no
    difference.

    Args:
      exchange: A transformation of gradients, such as ``mean_gradients`` or ``dgc``. If a codec has
        an absolute parameter (``threshold``), it applies to ``learning_rate * gradient``.
      learning_rate: The learning rate of the optimizer that follows in the Optax chain: a number or
        an Optax schedule. In steps with learning rate 0 the result is zero, and stored values are
        kept.

    State kept: that of ``exchange``.

    Raises:
      ValueError: ``learning_rate`` is a number <= 0.

    Reference: Karimireddy et al., "Error Feedback Fixes SignSGD and other Gradient Compression
    Schemes", ICML 2019, algorithm 1; Zheng et al., "Communication-Efficient Distributed Blockwise
    Momentum SGD with Error-Feedback", NeurIPS 2019, whose ``e eta_{t-1} / eta_t`` is the same.
    """
    if not callable(learning_rate):
        hint = "a schedule is also accepted"
        check_number("in_step_units", "learning_rate", learning_rate, above=0, hint=hint)
    inner = optax.with_extra_args_support(exchange)

    def init(params: PyTree) -> StepUnitsState:
        return StepUnitsState(jnp.zeros((), jnp.int32), inner.init(params))

    def update(
        updates: PyTree, state: StepUnitsState, params: PyTree | None = None, **extra: Any
    ) -> tuple[PyTree, StepUnitsState]:
        rate = learning_rate(state.steps) if callable(learning_rate) else learning_rate
        rate = jnp.asarray(rate, jnp.float32)
        active = rate > 0
        unit = jnp.where(active, rate, 1)
        scaled = jax.tree.map(lambda g: (g * unit).astype(g.dtype), updates)
        scaled, inner_state = inner.update(scaled, state.inner, params, **extra)
        unscaled = jax.tree.map(lambda u: jnp.where(active, u / unit, 0).astype(u.dtype), scaled)
        kept = jax.tree.map(lambda new, old: jnp.where(active, new, old), inner_state, state.inner)
        return unscaled, StepUnitsState(optax.safe_increment(state.steps), kept)

    return optax.GradientTransformationExtraArgs(init, update)
