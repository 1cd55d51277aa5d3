"""Passes the current step number to the loss, as an entry of the model state.

The model state is used because every transformation of a loss forwards it. The entry is never
incremented. It is copied from ``state.step`` whenever the model state is read, so it stays correct
after skipped steps, and when a hook or an island (an independently running group of workers)
changes ``state.step``.
"""

import jax
import jax.numpy as jnp

from jdml._typing import PyTree

STEP = "jdml.step"


def with_step_number(model_state: PyTree, number: jax.Array) -> PyTree:
    """Sets the ``STEP`` entry, if there is one, broadcasting over any leading worker dim."""
    if not (isinstance(model_state, dict) and STEP in model_state):
        return model_state
    return model_state | {STEP: jnp.broadcast_to(jnp.copy(number), model_state[STEP].shape)}
