"""Reads from the trace of the user's loss what it changes in the model.

A step keeps the new values of existing variables. It cannot keep new variables, Python attributes,
or another type of a parameter, because ``nnx.jit`` would have to compile again for these. Such a
*lost* change is an error if the next step would depend on it. For example::

    def loss_fn(model, x):
        model.calls += 1                 # a Python int: raises an error
        y = model.norm(model.linear(x))  # norm/mean and norm/var: changed, and statistics
        return (y**2).mean()

An array counts as changed unless the jaxpr provably returns it as it was passed in, so the result
of an unknown primitive counts as a change.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning, ResultWarning
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.tracing.origins import ValueNumbering, find_dependent_results, find_forwarded_arguments
from jdml.tracing.trace_cache import CachedTrace
from jdml.train.task.loss_call import LossCall, LossExtras, allow_missing_rules
from jdml.train.task.pure_loss import LossOutputs, run_loss, trace_loss

_KEEP_ATTRIBUTE = "To keep a value from step to step, create it as an nnx.Variable with the model."
_KEEP_TYPE = "Cast a copy (nnx.clone), or write values of the parameter's type."


@dataclasses.dataclass(frozen=True)
class LossEffects:
    """The side effects of one call of the loss in training mode.

    Attributes:
      state: The shapes of the model state, with dtypes wide enough for its updated values.
      changed: The paths of state arrays that the loss updates.
      statistics: The paths in ``changed`` that are floats and depend on trained weights.
      written: The paths of parameters that the loss overwrites.
      lost: The lost changes that deserve a warning, from :func:`_describe_lost_changes`.
      has_gradient: Whether any trained weight receives a gradient.
      trace: Maps ``(params, state, batch, key, extras)`` to ``LossOutputs``.
    """

    state: PyTree
    changed: list[str]
    statistics: list[str]
    written: list[str]
    lost: list[tuple[str, str]]
    has_gradient: bool
    trace: CachedTrace

    def warn(self) -> None:
        """Warns of the changes that are lost, and of a loss that trains nothing."""
        for change, remedy in self.lost:
            warn_once_per_job(
                f"Trainer: loss_fn {change}, which lasts only for that call. {remedy}",
                NoEffectWarning,
            )
        if not self.has_gradient:
            warn_once_per_job(
                "Trainer: no trained weight has a gradient, so nothing is learned. loss_fn must "
                "call the model in its first argument, not another one; also check frozen=, and "
                "that no stop_gradient or argmax blocks every path to the loss.",
                ResultWarning,
            )


def find_effects(
    call: LossCall,
    shapes: tuple[PyTree, PyTree],
    batch: PyTree,
    trained: Collection[str],
    axis_names: Sequence[str],
) -> LossEffects:
    """Traces the loss, repeatedly until the state's dtypes are stable, and returns its effects.

    Args:
      call: The user's loss.
      shapes: The shapes of the model's ``(params, state)``.
      batch: The shapes of the global batch.
      trained: The paths of the parameters that the optimizer updates.
      axis_names: The mesh axes that the loss may use in collectives.

    Raises:
      ValueError: the loss changes the shape of the state, returns modified parameters, or makes a
        change that cannot be kept although the next step would depend on it.
    """
    params, state = shapes
    is_trained = [path in trained for path, _ in leaves_with_paths(params)]
    key = jax.eval_shape(jax.random.key, 0)
    step: Any = jax.ShapeDtypeStruct((), jnp.int32) if call.takes_step else None
    # Widening can cascade: a leaf that becomes a float in the first step may turn another leaf into
    # a float in the second.
    while True:
        extras = LossExtras(step, (params, state) if call.takes_average else None)
        arguments = params, state, batch, key, extras
        trace = trace_loss(call, arguments, is_trained, axis_names)
        wider = _widen_dtypes(state, trace.results.state)
        if jax.tree.leaves(wider) == jax.tree.leaves(state):
            break
        state = wider

    # The jaxpr returns the parameters and the state in the order in which it takes them, so
    # origins[i] == i means that array i is unchanged.
    origins = find_forwarded_arguments(trace.jaxpr)
    written, retyped = _find_changed_params(params, trace.results, origins)
    attributes = _find_set_attributes(trace.results)
    lost = _describe_lost_changes(list(attributes), retyped)
    if lost and _next_call_differs(call, arguments, axis_names):
        change, remedy = lost[0]
        raise ValueError(
            f"Trainer: loss_fn {change}, and its next call depends on that, but a step cannot keep "
            f"this change. {remedy}"
        )
    # A user may expect the trained model to have these, unlike a flag or a string.
    expected = [path for path, kind in attributes.items() if _is_number_or_variable(kind)]

    # The moving average is the last argument, and also depends on the trained weights.
    model_flags = is_trained + [False] * len(jax.tree.leaves(state))
    is_weight = model_flags + [False] * len(jax.tree.leaves((batch, key, step)))
    if call.takes_average:
        is_weight += model_flags
    from_weights = find_dependent_results(trace.jaxpr, is_weight)
    changed = []
    statistics = []
    for index, (path, leaf) in enumerate(leaves_with_paths(state), len(is_trained)):
        if origins[index] != index:
            changed.append(path)
            if from_weights[index] and jnp.issubdtype(leaf.dtype, jnp.floating):
                statistics.append(path)
    has_gradient = find_dependent_results(trace.jaxpr, is_weight, with_gradient=True)
    return LossEffects(
        state=state,
        changed=changed,
        statistics=statistics,
        written=written,
        lost=_describe_lost_changes(expected, retyped),
        has_gradient=has_gradient[len(model_flags)],  # The loss follows the model's arrays.
        trace=trace,
    )


def _widen_dtypes(state: PyTree, new_state: PyTree) -> PyTree:
    """Promotes the state's dtypes to hold the new state, which must have the same shapes."""

    def widen(path: Any, old: Any, new: Any) -> Any:
        if new.shape != old.shape:
            raise ValueError(
                f"loss_fn changes the shape of {path_str(path)!r} from {old.shape} to "
                f"{new.shape}; the model's state must keep its shapes."
            )
        is_wider = new.dtype != old.dtype and jnp.result_type(old, new) == new.dtype
        return old.update(dtype=new.dtype) if is_wider else old

    with jax.numpy_dtype_promotion("standard"):
        return jax.tree.map_with_path(widen, state, new_state)


def _find_changed_params(
    params: PyTree, outputs: LossOutputs, origins: Sequence[int | None]
) -> tuple[list[str], list[str]]:
    """Returns the paths of the parameters with a new value, and of those with a new type."""
    written = []
    retyped = []
    new_leaves = jax.tree.leaves(outputs.params)
    for index, (path, old) in enumerate(leaves_with_paths(params)):
        if not _has_same_type(old, new_leaves[index]):
            retyped.append(path)
        elif origins[index] != index:
            written.append(path)
    return written, retyped


def _has_same_type(old: Any, new: Any) -> bool:
    return (jnp.shape(new), jnp.result_type(new)) == (old.shape, old.dtype)


def _find_set_attributes(outputs: LossOutputs) -> dict[str, type]:
    """Returns the new type of each attribute that the loss has set, by path."""
    before = set(outputs.attributes.before)
    after = outputs.attributes.after
    return {path: kind for path, kind, text in after if (path, kind, text) not in before}


def _is_number_or_variable(kind: type) -> bool:
    return kind in (int, float) or issubclass(kind, nnx.Variable)


def _describe_lost_changes(attributes: list[str], retyped: list[str]) -> list[tuple[str, str]]:
    """Returns what the loss does, and a remedy, for each kind of change that it makes."""
    lost = []
    if attributes:
        lost.append((f"sets {abridged(attributes, 3)} of the model", _KEEP_ATTRIBUTE))
    if retyped:
        lost.append((f"gives {abridged(retyped, 3)} another dtype or shape", _KEEP_TYPE))
    return lost


def _next_call_differs(
    call: LossCall, arguments: Sequence[PyTree], axis_names: Sequence[str]
) -> bool:
    """Checks whether the loss's second call provably depends on a change that a step drops.

    It compares that call on the mutated model, as in a plain loop, with one on a model that is
    rebuilt from its arrays, as in the Trainer's step.
    """

    def update_unless_retyped(old: jax.Array, new: jax.Array) -> jax.Array:
        return jax.lax.optimization_barrier(new) if _has_same_type(old, new) else new

    def keep_type(old: jax.Array, new: jax.Array) -> jax.Array:
        return new if _has_same_type(old, new) else old

    def run_twice(params: PyTree, state: PyTree, *others: Any) -> list[LossOutputs]:
        """Returns the second call's outputs on the mutated model, and on two rebuilt ones."""
        model = call.structure.merge(params, state)
        with _dropping_sown_values(model):
            first = run_loss(call, params, state, *others, model=model)
        # The barrier stands for the next batch, and for the optimizer's update.
        others = jax.lax.optimization_barrier(others)
        new_params = jax.tree.map(update_unless_retyped, params, first.params)
        nnx.update(model, new_params)
        params = jax.tree.map(keep_type, params, new_params)
        run_again = functools.partial(run_loss, call, params, first.state, *others)
        return [run_again(model=model), run_again(), run_again()]

    in_tracer = functools.partial(call.tracer.call_model, run_twice)
    try:
        with allow_missing_rules():
            trace = CachedTrace(in_tracer, arguments, axis_names)
    except Exception:  # A plain loop fails in its second step, but the Trainer does not.
        return False
    numbers = ValueNumbering().number_results(trace.jaxpr)
    outcomes = []
    for outputs in jax.tree.unflatten(jax.tree.structure(trace.results), numbers):
        outcomes.append((jax.tree.leaves(outputs), set(outputs.attributes.after)))
    mutated, rebuilt, rebuilt_again = outcomes
    # If even equal calls seem to differ, the comparison proves nothing.
    return rebuilt == rebuilt_again and rebuilt != mutated


@contextlib.contextmanager
def _dropping_sown_values(model: Any) -> Iterator[None]:
    """Removes the intermediates that are added to a model in the context, as a step does."""
    existing = {id(node) for _, node in nnx.iter_graph(model, graph=True)}
    yield
    for _, module in list(nnx.iter_graph(model, graph=True)):
        attributes = dict(vars(module)) if isinstance(module, nnx.Module) else {}
        for name, node in attributes.items():
            if isinstance(node, nnx.Intermediate) and id(node) not in existing:
                delattr(module, name)
