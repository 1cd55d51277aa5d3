"""The layout of the ``model_state`` that a Trainer's steps and checkpoints hold.

It is the state of the model, or ``()`` if none is stored. If a moving average or the step number is
needed, it is a dict with the model's state under ``"model"``.
"""

from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.sharding.paths import is_rng_state, leaves_with_paths
from jdml.train.step.moving_average import MovingAverage
from jdml.train.step.step_number import STEP
from jdml.train.task.loss_call import LossCall, LossExtras

Weights = tuple[PyTree, PyTree]
"""``(params, model_state)`` of a single model on the mesh, including the frozen parameters."""


class StateLayout:
    """Converts between the model's state and the stored ``model_state``.

    Args:
      call: The user's loss, which may take the step number and the moving average.
      state: The shapes and dtypes in which the model's state is stored.
      average: The moving average, if any.
      is_private: Whether the step uses DP-SGD, and so must not store state. The model's random
        streams are then derived from the secret key of each call.

    Attributes:
      state_paths: The paths of the stored state, excluding NNX's random streams.
      is_dict: Whether ``model_state`` is a dict.
      stores_state: Whether ``model_state`` holds the model's state.
    """

    def __init__(
        self, call: LossCall, state: PyTree, average: MovingAverage | None, is_private: bool
    ) -> None:
        self.call = call
        self.average = average
        self._shapes = state
        self.is_dict = average is not None or call.takes_step
        self.stores_state = bool(jax.tree.leaves(state)) and not is_private
        named = leaves_with_paths(state, is_leaf=is_rng_state)
        self.state_paths = [path for path, x in named if not is_rng_state(x)]
        if call.takes_average and average is None:
            raise ValueError(
                "Trainer: loss_fn takes ema_model, but there is no moving average; pass "
                "Trainer(..., ema=0.999)."
            )
        if is_private and call.takes_step:
            raise ValueError(
                "Trainer: loss_fn takes step, which a private step does not pass on. Put the "
                "schedule into the optimizer, or bind a constant with functools.partial."
            )
        if is_private and self.state_paths:
            raise ValueError(
                "Trainer: a private step has no state that could learn without noise, but the "
                f"model has {abridged(self.state_paths, 3)}. Use LayerNorm or GroupNorm in place "
                "of BatchNorm, and make constant arrays parameters that frozen= names."
            )

    def check_resumable(self, saved: Collection[str]) -> None:
        """Raises ``ValueError`` if the loss has gained or lost ``step`` since a checkpoint.

        ``saved`` holds the paths of the checkpoint's leaves, and is empty for a new run.
        """
        had_step = f"model_state/{STEP}" in saved
        # A step without any model state ignores the saved model state.
        if saved and had_step != self.call.takes_step and (self.is_dict or self.stores_state):
            raise ValueError(
                f"Trainer: this run was started {'with' if had_step else 'without'} the argument "
                "step of loss_fn, and must resume that way. To change that, start a new run from "
                "its weights in another folder."
            )

    def initial_state(self, params: PyTree, state: PyTree) -> PyTree:
        """Returns the ``model_state`` with which training starts."""
        model_state = self.wrap_state(state, {})
        if self.average is not None:
            model_state = self.average.init(params, model_state["model"])
        if self.call.takes_step:
            model_state[STEP] = jnp.zeros((), jnp.int32)
        return model_state

    def wrap_state(self, state: PyTree, model_state: PyTree) -> PyTree:
        """Returns ``model_state`` with this state of the model, in the stored dtypes."""

        def cast(x: Any, stored: jax.ShapeDtypeStruct) -> jax.Array:
            is_stored = isinstance(x, jax.Array) and x.dtype == stored.dtype
            return x if is_stored else jnp.asarray(x, stored.dtype)

        state = jax.tree.map(cast, state, self._shapes)
        if self.is_dict:
            return model_state | {"model": state}
        return state if self.stores_state else ()

    def unwrap_state(self, model_state: PyTree, key: jax.Array | None = None) -> PyTree:
        """Extracts the model's state; if none is stored, derives random streams from ``key``."""
        if not self.stores_state:
            return _make_rng_streams(self._shapes, key)
        return model_state["model"] if self.is_dict else model_state

    def get_step(self, model_state: PyTree) -> jax.Array | None:
        """Returns the stored step number, or None if the loss does not take it."""
        return model_state[STEP] if self.call.takes_step else None

    def get_extras(self, params: PyTree, model_state: PyTree) -> LossExtras:
        """Returns the step number and the moving average for the loss inside a training step."""
        average = None
        if self.average is not None and self.call.takes_average:
            average = self.average.stored_average(params, model_state)
        return LossExtras(self.get_step(model_state), average)

    def evaluation_weights(self, params: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree]:
        """Returns the ``(params, state)`` to evaluate and export: the moving average, if any."""
        if self.average is None:
            return params, self.unwrap_state(model_state)
        return self.average.current_average(params, model_state)


def _make_rng_streams(shapes: PyTree, key: jax.Array | None) -> PyTree:
    """Creates NNX random streams of these shapes, with keys from ``key`` and zero counts."""

    def make_leaf(index: int, x: jax.ShapeDtypeStruct) -> jax.Array:
        if not jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return jnp.zeros(x.shape, x.dtype)
        leaf_key = jax.random.fold_in(jax.random.key(0) if key is None else key, index)
        return jax.random.split(leaf_key, x.shape)

    leaves, structure = jax.tree.flatten(shapes)
    return jax.tree.unflatten(structure, [make_leaf(index, x) for index, x in enumerate(leaves)])
