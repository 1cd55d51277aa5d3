"""Undoes the effects of a step whose loss or gradients are not finite.

A step is skipped by ``skip_not_finite``, or by a loss scale, which keeps the parameters and the
optimizer's state itself.
"""

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.step.build.gradients.interface import Gradients
from jdml.train.loss_scale import all_finite
from jdml.train.state import TrainState

SKIPPED = "skipped"


def skip_on_own_worker(result: Gradients, old_model_state: PyTree) -> Gradients:
    """Zeroes the gradients of each worker with a non-finite value, and keeps its model state.

    This is for local steps, in which a worker cannot notify the others.
    """
    is_finite = jax.vmap(all_finite)((result.loss, result.gradients))
    zeros = jax.tree.map(jnp.zeros_like, result.gradients)
    gradients, model_state = jax.vmap(optax.tree.where)(
        is_finite, (result.gradients, result.model_state), (zeros, old_model_state)
    )
    metrics = result.metrics | {SKIPPED: 1.0 - is_finite.astype(jnp.float32)}
    return result.replace(gradients=gradients, model_state=model_state, metrics=metrics)


def follow_loss_scale(old: TrainState, new: TrainState) -> tuple[TrainState, jax.Array]:
    """Keeps the old model state if the loss scale has skipped the step; also returns whether."""
    has_skipped = new.opt_state.skipped_steps != old.opt_state.skipped_steps
    model_state = optax.tree.where(has_skipped, old.model_state, new.model_state)
    return new._replace(model_state=model_state), has_skipped


def select_state(is_taken: jax.Array, new: TrainState, old: TrainState) -> TrainState:
    """Returns the new parameters, optimizer state and model state, or the old ones."""
    params, opt_state, model_state = optax.tree.where(
        is_taken,
        (new.params, new.opt_state, new.model_state),
        (old.params, old.opt_state, old.model_state),
    )
    return new._replace(params=params, opt_state=opt_state, model_state=model_state)


def keep_finite_writes(written: PyTree, params: PyTree) -> PyTree:
    """Drops the non-finite values that a loss has written to its parameters."""

    def select(new: jax.Array, old: jax.Array) -> jax.Array:
        return old if new is old else jnp.where(jnp.isfinite(new), new, old)

    return jax.tree.map(select, written, params)
