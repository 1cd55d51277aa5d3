"""Traces the user's loss to find its side effects on the model.

A loss may update batch statistics, overwrite parameters, or set Python attributes. The training
step is a pure function, so ``make_task`` needs to know which arrays change, and rejects other
changes on which the next step would depend. For example::

    def loss_fn(model, x):
        model.calls += 1                 # a Python int: raises an error
        y = model.norm(model.linear(x))  # norm/mean and norm/var: changed, and statistics
        return (y**2).mean()

An array counts as changed unless the jaxpr provably returns it as it was passed in, so the result
of an unknown primitive counts as a change.
"""

import dataclasses
import functools
from collections.abc import Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._internals.errors import Failure
from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning, ResultWarning
from jdml.sharding.paths import as_pytree, holds_modules, leaves_with_paths, path_str
from jdml.tracing.origins import ValueNumbering, find_dependent_results, find_forwarded_arguments
from jdml.tracing.rule_results import DifferingCalls, find_differing_calls, trace_as_differentiated
from jdml.tracing.trace_cache import CachedTrace
from jdml.trainer.task.loss_call import (
    LossCall,
    LossExtras,
    LossResults,
    allow_missing_rules,
)
from jdml.trainer.task.lost_changes import (
    Attributes,
    LostChanges,
    dropping_sown_values,
    snapshot_attributes,
)
from jdml.weights.model_structure import ModelStructure


class TracedConstantError(ValueError):
    """The loss reads a tracer that leaked from another trace, such as the model's creation."""

    def __init__(self) -> None:
        super().__init__(
            "Trainer: loss_fn reads an array that was made while JAX traced a function, and kept "
            "in a cache, a closure or a global. Make it with NumPy, or before the Trainer."
        )


@dataclasses.dataclass(frozen=True)
class LossEffects:
    """The side effects of one call of the loss in training mode.

    Attributes:
      state: The shapes of the model state, with dtypes wide enough for its updated values.
      widened: The paths of state arrays whose initial dtype had to be widened.
      changed: The paths of state arrays that the loss updates.
      statistics: The paths in ``changed`` that are floats and depend on trained weights.
      written: The paths of parameters that the loss overwrites.
      lost_changes: Warnings about changes that do not persist, and do not affect training.
      has_gradient: Whether any trained weight receives a gradient.
      trace: Maps ``(params, state, batch, key, extras)`` to ``(params, state, loss, metrics)``.
    """

    state: PyTree
    widened: tuple[str, ...]
    changed: tuple[str, ...]
    statistics: tuple[str, ...]
    written: tuple[str, ...]
    lost_changes: tuple[str, ...]
    has_gradient: bool
    trace: CachedTrace

    def warn(self) -> None:
        """Warns of the changes that are lost, and of a loss that trains nothing."""
        for sentence in self.lost_changes:
            warn_once_per_job(f"Trainer: {sentence}", NoEffectWarning)
        if not self.has_gradient:
            warn_once_per_job(
                "Trainer: no trained weight has a gradient, so nothing is learned. loss_fn must "
                "call the model in its first argument, not another one; also check frozen=, and "
                "that no stop_gradient or argmax blocks every path to the loss.",
                ResultWarning,
            )


def find_effects(
    call: LossCall,
    structure: ModelStructure,
    shapes: tuple[PyTree, PyTree],
    batch: PyTree,
    trained: Collection[str],
    axis_names: Sequence[str],
) -> LossEffects:
    """Traces the loss, repeatedly until the state's dtypes are stable, and returns its effects.

    Args:
      call: The user's loss.
      structure: Rebuilds the model from arrays.
      shapes: The shapes of the model's ``(params, state)``.
      batch: The shapes of the global batch.
      trained: The paths of the parameters that the optimizer updates.
      axis_names: The mesh axes that the loss may use in collectives.

    Raises:
      ValueError: the loss changes the shape of the state, returns modified parameters, or makes a
        change that cannot be kept although the next step would depend on it.
      TracedConstantError: a tracer has leaked, so the model must be created eagerly.
    """
    params, state = shapes
    observer = _LossObserver(call, structure, trained)
    trace = observer.trace(params, state, batch, axis_names)
    # Widening can cascade: a leaf that becomes a float in the first step may turn another leaf into
    # a float in the second.
    while (wider := _widen_dtypes(state, trace.results[1])) is not None:
        state = wider
        trace = observer.trace(params, state, batch, axis_names)
    observer.check_lost_changes(params, state, batch, axis_names)
    paths = [path for path, _ in leaves_with_paths(params)]
    initial_leaves = jax.tree.leaves(shapes)
    # Build one flag for each input of the jaxpr.
    is_trained = [path in trained for path in paths] + [False] * (len(initial_leaves) - len(paths))
    # The moving average is the last argument, and also depends on the trained weights.
    average_flags = is_trained if call.takes_average else []
    num_others = len(trace.jaxpr.in_avals) - len(is_trained) - len(average_flags)
    is_trained = [*is_trained, *[False] * num_others, *average_flags]
    # The jaxpr returns the parameters and the state in the order in which it takes them, so
    # origins[i] == i means that array i is unchanged.
    origins = find_forwarded_arguments(trace.jaxpr)
    from_weights = find_dependent_results(trace.jaxpr, is_trained)
    state_leaves = list(enumerate(leaves_with_paths(state), len(paths)))
    changed = [(i, path, x) for i, (path, x) in state_leaves if origins[i] != i]
    loss_index = len(initial_leaves)  # The loss follows the parameters and the state.
    return LossEffects(
        state=state,
        widened=tuple(path for i, (path, x) in state_leaves if x.dtype != initial_leaves[i].dtype),
        changed=tuple(path for _, path, _ in changed),
        statistics=tuple(path for i, path, x in changed if from_weights[i] and _is_float(x)),
        written=tuple(path for i, path in enumerate(paths) if origins[i] != i),
        lost_changes=tuple(observer.lost.describe()),
        has_gradient=find_dependent_results(trace.jaxpr, is_trained, with_gradient=True)[
            loss_index
        ],
        trace=trace,
    )


def get_updated_arrays(model: Any, results: LossResults) -> dict[Any, Any]:
    """Returns the leaves, by key path, of the model that the loss returned or mutated in place."""
    return _leaves_by_path(model if results.model is None else results.model)


def with_new_arrays(tree: PyTree, arrays: dict[Any, Any]) -> PyTree:
    """Replaces the leaves of ``tree`` with their values from :func:`get_updated_arrays`."""
    return jax.tree.map_with_path(lambda path, old: arrays.get(path, old), tree)


def _widen_dtypes(state: PyTree, new_state: PyTree) -> PyTree | None:
    """Promotes the state's dtypes to hold the new state; returns None if none has to change."""

    def widen(old: Any, new: Any) -> Any:
        is_wider = new.dtype != old.dtype and jnp.result_type(old, new) == new.dtype
        return old.update(dtype=new.dtype) if is_wider else old

    with jax.numpy_dtype_promotion("standard"):
        wider = jax.tree.map(widen, state, new_state)
    return None if jax.tree.leaves(wider) == jax.tree.leaves(state) else wider


class _LossObserver:
    """Traces the loss, and compares the model before and after it.

    Attributes:
      lost: The changes in the last trace that do not persist between steps.
    """

    def __init__(self, call: LossCall, structure: ModelStructure, trained: Collection[str]) -> None:
        self._call, self._structure = call, structure
        self._trained = trained
        self._needs_tracer = True
        self.lost = LostChanges()

    def trace(
        self, params: PyTree, state: PyTree, batch: PyTree, axis_names: Sequence[str]
    ) -> CachedTrace:
        """Traces the loss for these shapes; see ``LossEffects.trace``."""
        call = self._call
        arguments = self._make_arguments(params, state, batch)

        # A custom_vjp or custom_jvp rule may return other metrics than its function. Training runs
        # the rule, so `trace_as_differentiated` retraces with the results of such `calls`.
        def trace_with(calls: DifferingCalls) -> CachedTrace:
            call.differing_calls = calls
            return CachedTrace(self._run, arguments, axis_names)

        def find_calls() -> DifferingCalls:
            is_trained = [path in self._trained for path, _ in leaves_with_paths(params)]
            is_trained += [False] * len(jax.tree.leaves(arguments[1:]))
            return find_differing_calls(self._call_loss, arguments, is_trained, axis_names)

        try:
            with allow_missing_rules():
                trace = trace_as_differentiated(trace_with, find_calls)
        except jax.errors.UnexpectedTracerError as error:
            raise TracedConstantError from error
        if any(isinstance(x, jax.core.Tracer) for x in trace.jaxpr.consts):
            raise TracedConstantError
        # Later traces, which check whether the loss has changed, must use the same mesh context.
        self._needs_tracer = call.tracer.always_replays
        return trace

    def check_lost_changes(
        self, params: PyTree, state: PyTree, batch: PyTree, axis_names: Sequence[str]
    ) -> None:
        """Raises ``ValueError`` if the loss's next call depends on a change that a step drops.

        It compares a second call on the mutated model, as in a plain loop, with one on a model
        that is rebuilt from its arrays, as in the Trainer's step.
        """
        if not self.lost.paths:
            return
        arguments = self._make_arguments(params, state, batch)
        attributes: list[Attributes] = []

        def call_loss(model: Any, params: PyTree, state: PyTree, *others: Any) -> PyTree:
            batch, key, extras = others
            results = self._call(model, batch, key, extras, True)
            attributes.append(snapshot_attributes(model))
            arrays = get_updated_arrays(model, results)
            weights = with_new_arrays(params, arrays), with_new_arrays(state, arrays)
            return *weights, results.loss, results.metrics

        def update_unless_retyped(old: jax.Array, new: jax.Array) -> jax.Array:
            return jax.lax.optimization_barrier(new) if _keep_type(old, new) is new else new

        def run(params: PyTree, state: PyTree, *others: Any) -> list[PyTree]:
            """Returns the second call's results on the mutated model, and on two rebuilt ones."""
            model = self._structure.merge(params, state)
            with dropping_sown_values(model):
                new_params, state, _, _ = call_loss(model, params, state, *others)
            # The barrier stands for the next batch, and for the optimizer's update.
            others = jax.lax.optimization_barrier(others)
            new_params = jax.tree.map(update_unless_retyped, params, new_params)
            nnx.update(model, new_params)
            params = jax.tree.map(_keep_type, params, new_params)
            models = [model, *(self._structure.merge(params, state) for _ in range(2))]
            return [call_loss(model, params, state, *others) for model in models]

        in_tracer = functools.partial(self._call.tracer.call_model, run)
        try:
            with allow_missing_rules():
                trace = CachedTrace(in_tracer, arguments, axis_names)
        except Exception:  # A plain loop fails in its second step, but the Trainer does not.
            return
        numbers = ValueNumbering().number_results(trace.jaxpr)
        results = jax.tree.unflatten(jax.tree.structure(trace.results), numbers)
        outcomes = zip(map(jax.tree.leaves, results), attributes[-3:], strict=True)
        mutated, rebuilt, rebuilt_again = outcomes
        # If even equal calls seem to differ, the comparison proves nothing.
        if rebuilt == rebuilt_again and rebuilt != mutated:
            raise self.lost.make_error()

    def _make_arguments(self, params: PyTree, state: PyTree, batch: PyTree) -> tuple[PyTree, ...]:
        step: Any = jax.ShapeDtypeStruct((), jnp.int32) if self._call.takes_step else None
        extras = LossExtras(step, (params, state) if self._call.takes_average else None)
        return params, state, batch, jax.eval_shape(jax.random.key, 0), extras

    def _call_loss(self, params: PyTree, state: PyTree, *others: Any) -> None:
        batch, key, extras = others
        self._call(self._structure.merge(params, state), batch, key, extras, True)

    def _run(
        self,
        params: PyTree,
        state: PyTree,
        batch: PyTree,
        key: jax.Array,
        extras: LossExtras,
        *,
        is_in_tracer: bool = False,
    ) -> tuple[PyTree, PyTree, Any, dict[str, Any]]:
        # The tracer calls this method again, under the mesh that the user's code is written for.
        if self._needs_tracer and not is_in_tracer:
            run = functools.partial(self._run, is_in_tracer=True)
            return self._call.tracer.call_model(run, params, state, batch, key, extras)
        model = self._structure.merge(params, state)
        # Check this before the call, because the loss invalidates an Equinox State.
        is_mutable = holds_modules(model)
        before = snapshot_attributes(model) if is_mutable else {}
        results = self._call(model, batch, key, extras, True)
        arrays = get_updated_arrays(model, results)
        if results.model is not None:
            _check_returned(results.model, arrays, state)
        self.lost = LostChanges.between(before, snapshot_attributes(model) if is_mutable else {})
        new_state = with_new_arrays(state, arrays)
        jax.tree.map_with_path(_check_shape, state, new_state)
        return (
            self._new_params(params, arrays, is_mutable),
            new_state,
            results.loss,
            results.metrics,
        )

    def _new_params(self, params: PyTree, arrays: dict[Any, Any], is_mutable: bool) -> PyTree:
        """Returns the parameters after the loss, ignoring writes of another shape or dtype."""

        def select(path: Any, old: jax.Array) -> jax.Array:
            if (new := arrays.get(path, old)) is not old and not is_mutable:
                raise ValueError(
                    f"loss_fn changes {path_str(path)!r}, which the optimizer trains. Keep state "
                    "beside the parameters: {'params': ..., 'stats': ...}."
                )
            if _keep_type(old, new) is not new:
                self.lost.retyped.append(path_str(path))
                return old
            return new

        return jax.tree.map_with_path(select, params)


def _keep_type(old: jax.Array, new: jax.Array) -> jax.Array:
    """Returns the new value of a parameter, or the old one if the shape or dtype has changed."""
    return new if (jnp.shape(new), jnp.result_type(new)) == (old.shape, old.dtype) else old


def _check_returned(returned: Any, arrays: dict[Any, Any], state: PyTree) -> None:
    if (paths := _leaves_by_path(state)) and arrays.keys().isdisjoint(paths):
        raise ValueError(
            f"loss_fn: its third result, a {type(returned).__name__}, holds none of the model's "
            "state. Return the model with its new state: variables | updates for Linen, (model, "
            "state) for Equinox."
        )


def _check_shape(path: Any, old: jax.Array, new: Any) -> None:
    if jnp.shape(new) != old.shape:
        raise ValueError(
            f"loss_fn changes the shape of {path_str(path)!r} from {old.shape} to "
            f"{jnp.shape(new)}; the model's state must keep its shapes."
        )


def _leaves_by_path(tree: Any) -> dict[Any, Any]:
    try:
        return dict(jax.tree_util.tree_leaves_with_path(as_pytree(tree)))
    except ValueError as error:
        if not Failure.OLD_EQUINOX_STATE.matches(error):  # Equinox lets a State be used only once
            raise
        raise ValueError(
            "loss_fn updates the State of Equinox, but does not return the new one. Write return "
            "loss, metrics, (model, state)."
        ) from None


def _is_float(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)
