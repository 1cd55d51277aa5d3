"""The user's ``loss_fn(model, batch)`` as a pure function of arrays.

:func:`run_loss` is the only code that calls the loss for training. It rebuilds the model, calls the
loss, and returns the model's arrays as the loss has left them. :func:`trace_loss` traces it once,
and ``ModelLoss`` replays that trace wherever it can, because tracing a large model is slow.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx

from jdml._internals.errors import Failure
from jdml._typing import PyTree
from jdml.compiler.task import PureLoss
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning
from jdml.sharding.paths import as_pytree, holds_modules, path_str
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.rule_results import DifferingCalls, trace_as_differentiated
from jdml.tracing.trace_cache import CachedTrace
from jdml.tracing.walk import walk_equations
from jdml.train.step.moving_average import MovingAverage
from jdml.train.step.param_writes import with_writes
from jdml.train.task.loss_call import LossCall, LossExtras, allow_missing_rules
from jdml.train.task.model_state import StateLayout

Attributes = tuple[tuple[str, type, str], ...]
"""The path and the type of each attribute, and the value of a Python number or string as text."""

_MODES = ("deterministic", "use_running_average")
"""The attributes that ``train()`` and ``eval()`` set. Every step begins in the model's own mode."""


class TracedConstantError(ValueError):
    """The loss reads a tracer that leaked from another trace, such as the model's creation."""

    def __init__(self) -> None:
        super().__init__(
            "Trainer: loss_fn reads an array that was made while JAX traced a function, and kept "
            "in a cache, a closure or a global. Make it with NumPy, or before the Trainer."
        )


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class AttributeSnapshots:
    """The attributes of an NNX model around one call of the loss; other models have none."""

    before: Attributes
    after: Attributes


class LossOutputs(NamedTuple):
    """The model's arrays after the loss, and its results."""

    params: PyTree
    state: PyTree
    loss: Any
    metrics: dict[str, Any]
    attributes: AttributeSnapshots


def run_loss(
    call: LossCall,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    extras: LossExtras,
    *,
    model: Any = None,
) -> LossOutputs:
    """Calls the loss in training mode, on ``model`` or else on a new model with these arrays.

    Variables that the loss creates, such as NNX's intermediates, are dropped.
    """
    if model is None:
        model = call.structure.merge(params, state)
    # Check this before the call, because the loss invalidates an Equinox State.
    is_mutable = holds_modules(model)
    before = _list_attributes(model) if is_mutable else ()
    loss, metrics, returned = call(model, batch, key, extras, True)
    arrays = _leaves_by_path(model if returned is None else returned)
    if returned is not None:
        _check_returned(returned, arrays, state)
    if not is_mutable:
        _check_same_params(arrays, params)
    after = _list_attributes(model) if is_mutable else ()
    params = jax.tree.map_with_path(arrays.get, params)
    state = jax.tree.map_with_path(arrays.get, state)
    return LossOutputs(params, state, loss, metrics, AttributeSnapshots(before, after))


def trace_loss(
    call: LossCall, arguments: Sequence[PyTree], is_trained: list[bool], axis_names: Sequence[str]
) -> CachedTrace:
    """Traces :func:`run_loss` with the results that it has under ``jax.grad``.

    Args:
      call: The user's loss. This function sets its ``differing_calls``.
      arguments: The shapes of ``(params, state, batch, key, extras)``.
      is_trained: For each leaf of the parameters, whether it is differentiated.
      axis_names: The mesh axes that the loss may use in collectives.

    Raises:
      TracedConstantError: a tracer has leaked, so the model must be created eagerly.
    """
    run = functools.partial(run_loss, call)
    needs_tracer = True

    def loss_fn(params: PyTree, state: PyTree, batch: PyTree, key: Any, extras: Any) -> PyTree:
        if needs_tracer:
            return call.tracer.call_model(run, params, state, batch, key, extras)
        return run(params, state, batch, key, extras)

    def trace_with(calls: DifferingCalls) -> CachedTrace:
        call.differing_calls = calls
        return CachedTrace(loss_fn, arguments, axis_names)

    is_differentiated = is_trained + [False] * len(jax.tree.leaves(arguments[1:]))
    try:
        with allow_missing_rules():
            trace = trace_as_differentiated(
                trace_with, run, arguments, is_differentiated, axis_names
            )
    except jax.errors.UnexpectedTracerError as error:
        raise TracedConstantError from error
    if any(isinstance(constant, jax.core.Tracer) for constant in trace.jaxpr.consts):
        raise TracedConstantError
    # Later traces, which check whether the loss has changed, must use the same mesh context.
    needs_tracer = call.tracer.always_replays
    return trace


class ModelLoss(StateLayout):
    """The user's loss as a :data:`PureLoss`, which takes and returns the stored ``model_state``.

    Args:
      trace: The result of :func:`trace_loss` for the example batch.
      written: The paths of parameters that the loss overwrites, and whose new values are kept.
      call, state, average, is_private: As for ``StateLayout``.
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
        super().__init__(call, state, average, is_private)
        self.structure = call.structure
        self.written = written
        self._trace = trace

    def __call__(
        self, params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array
    ) -> tuple[jax.Array, tuple[Any, PyTree]]:
        state = self.unwrap_state(model_state, key)
        arguments = params, state, batch, key, self.get_extras(params, model_state)
        with allow_missing_rules():
            if self._trace.is_valid_for(arguments):
                outputs = self._trace.replay(arguments)
            else:  # The tracer provides the user's mesh, if the loss needs it.
                run = functools.partial(run_loss, self.call)
                outputs = self.call.tracer.call_model(run, *arguments)
        metrics = outputs.metrics
        if self.written:  # The writes reach the step as a reserved entry of the metrics.
            metrics = with_writes(metrics, params, outputs.params, self.written)
        return outputs.loss, (metrics, self.wrap_state(outputs.state, model_state))

    @property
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
        if self.has_changed():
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


def _list_attributes(model: Any) -> Attributes:
    """Returns the variables, arrays, numbers and strings of a model, except sown values."""
    attributes: list[tuple[str, type, str]] = []
    for keys, node in nnx.iter_graph(model, graph=True):
        path = "/".join(map(str, keys))
        if isinstance(node, nnx.Variable) and not isinstance(node, nnx.Intermediate):
            attributes.append((path, type(node), ""))
        elif isinstance(node, jax.Array):
            attributes.append((path, jax.Array, ""))
        elif type(node) in (int, float, bool, str) and keys[-1] not in _MODES:
            attributes.append((path, type(node), repr(node)))  # NaN equals itself as text
    return tuple(attributes)


def _leaves_by_path(tree: Any) -> dict[Any, Any]:
    try:
        return dict(jax.tree.leaves_with_path(as_pytree(tree)))
    except ValueError as error:
        if not Failure.OLD_EQUINOX_STATE.matches(error):  # Equinox lets a State be used only once
            raise
        raise ValueError(
            "loss_fn updates the State of Equinox, but does not return the new one. Write return "
            "loss, metrics, (model, state)."
        ) from None


def _check_returned(returned: Any, arrays: dict[Any, Any], state: PyTree) -> None:
    if (paths := _leaves_by_path(state)) and arrays.keys().isdisjoint(paths):
        raise ValueError(
            f"loss_fn: its third result, a {type(returned).__name__}, holds none of the model's "
            "state. Return the model with its new state: variables | updates for Linen, (model, "
            "state) for Equinox."
        )


def _check_same_params(arrays: dict[Any, Any], params: PyTree) -> None:
    for path, old in jax.tree.leaves_with_path(params):
        if arrays.get(path, old) is not old:
            raise ValueError(
                f"loss_fn changes {path_str(path)!r}, which the optimizer trains. Keep state "
                "beside the parameters: {'params': ..., 'stats': ...}."
            )
