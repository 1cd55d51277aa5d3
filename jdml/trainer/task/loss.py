"""Wraps the user's ``loss_fn(model, batch)`` as a pure function of parameters and state.

``ModelLoss`` rebuilds the model from arrays, calls the user's loss, and returns the updated state
explicitly, as ``make_step`` and the jaxpr rewrites require. It also defines the layout of
``model_state``, which may hold a moving average and the step number besides the model's state.
"""

import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.compiler.task import PureLoss
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.trace_cache import CachedTrace
from jdml.tracing.walk import walk_equations
from jdml.train.step.moving_average import MovingAverage
from jdml.train.step.param_writes import with_writes
from jdml.train.step.step_number import STEP
from jdml.trainer.task.effects import get_updated_arrays, with_new_arrays
from jdml.trainer.task.loss_call import (
    LossCall,
    LossExtras,
    LossResults,
    allow_missing_rules,
)

Weights = tuple[PyTree, PyTree]
"""``(params, model_state)`` of a single model on the mesh, including the frozen parameters."""


class ModelLoss:
    """A :data:`PureLoss` made from ``loss_fn(model, batch)``.

    Its ``model_state`` is the state of the model, or ``()`` if none is stored. If a moving average
    or the step number is needed, it is a dict with the model's state under ``"model"``.

    Args:
      call: The user's loss.
      trace: The cached trace for the example batch. It is replayed for matching arguments, instead
        of running the user's Python code again.
      state: The shapes and dtypes in which the model's state is stored.
      written: The paths of parameters that the loss overwrites, and whose new values are kept.
      average: The moving average, if any.
      is_private: Whether the step uses DP-SGD, and so must not store state. The model's random
        streams are then derived from the secret key of each call.

    Attributes:
      state_paths: The paths of the stored state, excluding NNX's random streams.
      is_dict: Whether ``model_state`` is such a dict.
      stores_state: Whether ``model_state`` holds the model's state.
    """

    def __init__(
        self,
        call: LossCall,
        trace: CachedTrace,
        state: PyTree,
        written: Collection[str],
        average: MovingAverage | None,
        is_private: bool,
    ) -> None:
        self.call = call
        self.structure = call.structure
        self.written = written
        self.average = average
        self._trace, self._shapes = trace, state
        self.is_dict = average is not None or call.takes_step
        self.stores_state = bool(jax.tree.leaves(state)) and not is_private
        named = leaves_with_paths(state, is_leaf=_is_random_stream)
        self.state_paths = [path for path, x in named if not _is_random_stream(x)]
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

    def __call__(
        self, params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array
    ) -> tuple[jax.Array, tuple[Any, PyTree]]:
        state = self.unwrap_state(model_state, key)
        average = None
        if self.average is not None and self.call.takes_average:
            average = self.average.stored_average(params, model_state)
        extras = LossExtras(self.get_step(model_state), average)
        with allow_missing_rules():
            if self._trace.is_valid_for(arguments := (params, state, batch, key, extras)):
                new_params, state, loss, metrics = self._trace.replay(arguments)
            elif self.call.tracer.always_replays or self.refers_to_mesh:
                # The tracer runs the loss under the user's mesh, whose axes may differ from jdml's.
                call_model = self.call.tracer.call_model
                new_params, state, loss, metrics = call_model(self._run, *arguments)
            else:  # Most losses need no tracer, which would only lengthen their tracebacks.
                model = self.structure.merge(params, state)
                results = self.call(model, batch, key, extras, True)
                new_params, state, loss, metrics = _collect_outputs(model, results, params, state)
        if self.written:  # The writes reach the step as a reserved entry of the metrics.
            metrics = with_writes(metrics, params, new_params, self.written)
        state = self._cast_to_stored_dtypes(state)
        if not self.is_dict:
            return loss, (metrics, state if self.stores_state else ())
        return loss, (metrics, model_state | {"model": state})

    def _run(
        self, params: PyTree, state: PyTree, batch: PyTree, key: jax.Array, extras: LossExtras
    ) -> tuple[PyTree, PyTree, Any, dict[str, Any]]:
        model = self.structure.merge(params, state)
        return _collect_outputs(model, self.call(model, batch, key, extras, True), params, state)

    @functools.cached_property
    def refers_to_mesh(self) -> bool:
        """Whether the loss has a sharding constraint or a ``shard_map`` of its own."""
        names = map(get_primitive_name, walk_equations(self._trace.jaxpr))
        return not {"sharding_constraint", "shard_map"}.isdisjoint(names)

    def renew_trace(self) -> None:
        """Refreshes the arrays that the loss closes over, such as a newly loaded teacher."""
        with allow_missing_rules():
            self._trace.refresh()

    @property
    def closes_over_arrays(self) -> bool:
        """Whether the loss closes over arrays, in which case :meth:`renew_trace` retraces it."""
        return bool(self._trace.jaxpr.consts)

    def has_changed(self) -> bool:
        """Traces the loss again, and checks whether it differs from the cached trace."""
        with allow_missing_rules():
            return self._trace.is_outdated()

    def warn_if_changed(self, reader: str) -> None:
        """Warns if the cached trace is stale; ``reader`` names what will retrace the loss."""
        with allow_missing_rules():
            is_outdated = self._trace.is_outdated()
        if is_outdated:
            warn_once_per_job(
                "Trainer: a Python value that loss_fn reads has changed since it was traced. Steps "
                f"on batches like the example keep the old value, but {reader} may get the new "
                "one. Set it before you create the Trainer or call fit, or pass it in the batch.",
                ResultWarning,
            )

    def apply_rewrite(self, rewrite: Callable[[Any], Any]) -> PureLoss:
        """Applies a rewrite that treats a function's first argument as the weights.

        If the loss takes ``ema_model``, the averaged weights are moved into that argument too, so
        that both models are rewritten.
        """
        if not self.call.takes_average:
            return rewrite(self)

        def loss_with_average(
            weights: tuple[PyTree, PyTree], model_state: PyTree, *others: Any
        ) -> Any:
            params, average = weights
            return self(params, model_state | {"average": average}, *others)

        function = rewrite(loss_with_average)

        def loss(params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array) -> Any:
            others = {name: x for name, x in model_state.items() if name != "average"}
            return function((params, model_state["average"]), others, batch, key)

        return loss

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
        state = self._cast_to_stored_dtypes(state)
        if not self.is_dict:
            return state if self.stores_state else ()
        entries = {"model": state} if self.average is None else self.average.init(params, state)
        return entries | ({STEP: jnp.zeros((), jnp.int32)} if self.call.takes_step else {})

    def get_step(self, model_state: PyTree) -> jax.Array | None:
        """Returns the stored step number, or None if the loss does not take it."""
        return model_state[STEP] if self.call.takes_step else None

    def unwrap_state(self, model_state: PyTree, key: jax.Array | None = None) -> PyTree:
        """Extracts the model's state; if none is stored, derives random streams from ``key``."""
        if not self.stores_state:
            return _make_rng_streams(self._shapes, key)
        return model_state["model"] if self.is_dict else model_state

    def evaluation_weights(self, params: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree]:
        """Returns the ``(params, state)`` to evaluate and export: the moving average, if any."""
        if self.average is None:
            return params, self.unwrap_state(model_state)
        return self.average.current_average(params, model_state)

    def _cast_to_stored_dtypes(self, state: PyTree) -> PyTree:
        def cast(x: Any, stored: jax.ShapeDtypeStruct) -> jax.Array:
            is_stored = isinstance(x, jax.Array) and x.dtype == stored.dtype
            return x if is_stored else jnp.asarray(x, stored.dtype)

        return jax.tree.map(cast, state, self._shapes)


def _collect_outputs(
    model: Any, results: LossResults, params: PyTree, state: PyTree
) -> tuple[PyTree, PyTree, Any, dict[str, Any]]:
    """Returns ``(new params, new state, loss, metrics)`` after a call of the loss on ``model``."""
    # Variables that the loss has created, such as NNX's intermediates, are dropped.
    arrays = get_updated_arrays(model, results)
    new_params = with_new_arrays(params, arrays)
    return new_params, with_new_arrays(state, arrays), results.loss, results.metrics


def _is_random_stream(x: Any) -> bool:
    return isinstance(x, nnx.RngState)


def _make_rng_streams(shapes: PyTree, key: jax.Array | None) -> PyTree:
    """Creates NNX random streams of these shapes, with keys from ``key`` and zero counts."""

    def make_leaf(index: int, x: jax.ShapeDtypeStruct) -> jax.Array:
        if not jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return jnp.zeros(x.shape, x.dtype)
        leaf_key = jax.random.fold_in(jax.random.key(0) if key is None else key, index)
        return jax.random.split(leaf_key, x.shape)

    leaves, structure = jax.tree.flatten(shapes)
    return jax.tree.unflatten(structure, [make_leaf(index, x) for index, x in enumerate(leaves)])
