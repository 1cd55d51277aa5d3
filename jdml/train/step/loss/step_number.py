"""Tells a loss the step's number, as an entry of the model's state, which every rewrite passes on.

The entry is no counter. It is copied from ``state.step`` wherever the model's state is read, so it
also follows skipped steps and the jumps of a hook or an island.
"""

import jax
import jax.numpy as jnp

from jdml._typing import PyTree

STEP = "jdml.step"


def with_step_number(model_state: PyTree, number: jax.Array) -> PyTree:
    """The model's state with this number, if it has the entry; that may have a worker dim."""
    if not (isinstance(model_state, dict) and STEP in model_state):
        return model_state
    return model_state | {STEP: jnp.broadcast_to(jnp.copy(number), model_state[STEP].shape)}
