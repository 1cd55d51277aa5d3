"""``jdml.value_and_grad`` and ``jdml.grad``, which show ``jdml.jit`` the losses of a step.

Each call first makes the loss a pure function of its parameters. Inside ``jdml.jit`` that function
is recorded in a primitive (see ``gradient_call``), to be rewritten and differentiated later.
Otherwise JAX differentiates it at once.
"""

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, Never, SupportsIndex

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import Jaxpr
from jax.interpreters.partial_eval import dce_jaxpr

from jdml._checks import refuse
from jdml._internals.refs import discharge_refs
from jdml._internals.tracing import is_only_staged
from jdml._typing import PyTree
from jdml.custom_step.gradient_call import TracedLoss, gradient_p, is_recording, recording
from jdml.custom_step.graph_mode import GraphMode, resolve_graph_mode
from jdml.custom_step.obstacles import (
    NOT_REAL,
    READS_REF,
    RULE_WITH_CLOSURE,
    RULE_WITH_REF,
    RecordingObstacle,
    describe_failed_gradient,
)
from jdml.custom_step.pure_loss import CALLER, PureLoss
from jdml.sharding.paths import leaves_with_paths
from jdml.step.capture.leaves import release_flax_cache
from jdml.tracing.call import TracedCall, replace_leaves, trace_call
from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.interpret import evaluate
from jdml.tracing.rule_results import DifferingCalls, trace_as_differentiated, using_rule_results
from jdml.tracing.trace_cache import has_user_derivative
from jdml.tracing.walk import is_float, walk_equations

Argnums = int | nnx.DiffState | Sequence[int | nnx.DiffState]


def value_and_grad(
    fun: Callable[..., Any] | None = None,
    argnums: Argnums = 0,
    has_aux: bool = False,
    *,
    allow_int: bool = False,
    holomorphic: bool = False,
    reduce_axes: Sequence[Never] = (),
    graph: bool | None = None,
    graph_updates: bool | None = None,
) -> Callable[..., Any]:
    """Returns a function that evaluates both ``fun`` and its gradient.

    It replaces ``jax.value_and_grad``, ``nnx.value_and_grad`` and ``eqx.filter_value_and_grad``,
    and has their results. Inside :func:`jdml.jit`, the loss also gets the step's fused attention,
    rematerialization, gradient accumulation, precision and codec.

    Examples:
      >>> import jdml
      >>> loss, grads = jdml.value_and_grad(lambda w, x: (w * x) ** 2)(3.0, 2.0)
      >>> print(loss, grads)
      36.0 24.0

    Args:
      fun: Returns a scalar loss. It may close over the batch and over other networks, and may
        update the NNX variables among its arguments.
      argnums: The positions of the arguments to differentiate. For an NNX module the gradient is
        that of its ``nnx.Param`` variables, unless an ``nnx.DiffState`` selects others. For an
        Equinox module it is that of its floating-point arrays.
      has_aux: Whether ``fun`` returns ``(loss, aux)``.
      allow_int, holomorphic, reduce_axes: As for ``jax.grad``, where the last must be empty.
      graph, graph_updates: As for ``nnx.grad``, and by default Flax's current settings. If either
        is False, the gradient of an NNX module has its type and covers all of its arrays, as under
        ``jax.grad``. If only Flax's setting is False, and the module has variables without a
        gradient, such as dropout's counter, the gradient is still that of its parameters.

    Returns:
      A function with the arguments of ``fun`` that returns ``(loss, grads)``, or with ``has_aux``
      ``((loss, aux), grads)``. Without ``fun``, a decorator that returns one.
    """
    mode = _choose_mode(argnums, graph, graph_updates)
    gradient = _Gradient(argnums, has_aux, allow_int, holomorphic, reduce_axes, mode)
    return gradient.with_value if fun is None else gradient.with_value(fun)


def grad(
    fun: Callable[..., Any] | None = None,
    argnums: Argnums = 0,
    has_aux: bool = False,
    *,
    allow_int: bool = False,
    holomorphic: bool = False,
    reduce_axes: Sequence[Never] = (),
    graph: bool | None = None,
    graph_updates: bool | None = None,
) -> Callable[..., Any]:
    """Returns a function that evaluates the gradient of ``fun``; see :func:`value_and_grad`.

    With ``has_aux``, that function returns ``(grads, aux)``.
    """
    mode = _choose_mode(argnums, graph, graph_updates)
    gradient = _Gradient(argnums, has_aux, allow_int, holomorphic, reduce_axes, mode)
    return gradient.without_value if fun is None else gradient.without_value(fun)


def _list_selectors(argnums: Argnums) -> list[int | nnx.DiffState]:
    selectors = list(argnums) if isinstance(argnums, Sequence) else [argnums]
    if not all(isinstance(selector, SupportsIndex | nnx.DiffState) for selector in selectors):
        raise ValueError(
            f"{CALLER}: argnums is a {type(argnums).__name__}; expected a position, an "
            "nnx.DiffState, or a tuple of these."
        )
    return selectors


def _choose_mode(argnums: Argnums, graph: bool | None, graph_updates: bool | None) -> GraphMode:
    mode = resolve_graph_mode(CALLER, graph, graph_updates)
    if not any(isinstance(selector, nnx.DiffState) for selector in _list_selectors(argnums)):
        return mode
    if False in (graph, graph_updates):
        raise ValueError(
            f"{CALLER}: an nnx.DiffState in argnums needs graph=True and graph_updates=True. Pass "
            "those, or differentiate one of the states of nnx.split(model, filter, ...)."
        )
    # Only this mode has filters, so Flax's settings do not apply.
    return mode._replace(is_graph=True, updates_graphs=True)


@dataclasses.dataclass(frozen=True)
class _Gradient:
    """The options of a gradient function. Its public methods decorate a loss."""

    argnums: Argnums
    has_aux: bool
    allow_int: bool
    holomorphic: bool
    reduce_axes: Sequence[Never]
    mode: GraphMode

    def __post_init__(self) -> None:
        if self.reduce_axes:
            refuse(CALLER, "reduce_axes", self.reduce_axes, "()", "apply jax.lax.psum instead")

    def with_value(self, fun: Callable[..., Any]) -> Callable[..., Any]:
        if not callable(fun):
            refuse(CALLER, "fun", fun, "the loss function", "pass a decorator's options by keyword")
        selectors = _list_selectors(self.argnums)

        @functools.wraps(fun)
        def call(*args: Any, **kwargs: Any) -> tuple[Any, Any]:
            release_flax_cache()
            loss = PureLoss(fun, args, kwargs, selectors, self.has_aux, self.mode)
            if not self.allow_int and _selects_non_differentiable(loss):
                # Differentiate only the nnx.Param variables, as Flax's graph mode does.
                mode = self.mode._replace(is_graph=True, updates_graphs=True)
                loss = PureLoss(fun, args, kwargs, selectors, self.has_aux, mode)
            (value, (aux, changes)), grads = self._differentiate(loss)
            aux, grads = loss.finish(aux, changes, grads)
            grads = tuple(grads) if isinstance(self.argnums, Sequence) else grads[0]
            return (value, aux) if self.has_aux else value, grads

        return call

    def without_value(self, fun: Callable[..., Any]) -> Callable[..., Any]:
        differentiate = self.with_value(fun)

        @functools.wraps(fun)
        def call(*args: Any, **kwargs: Any) -> Any:
            outputs, grads = differentiate(*args, **kwargs)
            if not self.has_aux:
                return grads
            _, aux = outputs
            return grads, aux

        return call

    def _differentiate(self, loss: PureLoss) -> tuple[Any, PyTree]:
        if not self.allow_int:
            _check_differentiable(loss.params)
        scope: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if is_recording():
            recorded = NOT_REAL if self.holomorphic else _record_gradient(loss)
            if isinstance(recorded, RecordingObstacle):
                # JAX differentiates the loss below. The scope carries the reason, for messages.
                scope = jax.named_scope(recorded)
            elif recorded is not None:
                return recorded
        differentiate = jax.value_and_grad(
            loss, has_aux=True, holomorphic=self.holomorphic, allow_int=self.allow_int
        )
        with recording(False), scope:
            return differentiate(loss.params)


def _selects_non_differentiable(loss: PureLoss) -> bool:
    """Checks whether a module, treated as a pytree, has non-parameters without a gradient."""
    non_params = loss.find_non_params()
    leaves = jax.tree.leaves(loss.params) if non_params else []
    return any(_lacks_gradient(leaves[index]) for index in non_params)


def _lacks_gradient(leaf: Any) -> bool:
    if hasattr(leaf, "dtype"):
        return not jnp.issubdtype(leaf.dtype, jnp.inexact)
    return isinstance(leaf, int | str) or callable(leaf)  # JAX decides about other types.


def _check_differentiable(params: list[PyTree]) -> None:
    """Raises ``TypeError`` for a leaf without a gradient; unlike JAX's error, it names the leaf."""
    for path, leaf in itertools.chain(*map(leaves_with_paths, params)):
        if isinstance(leaf, jax.Ref):
            raise TypeError(
                f"{CALLER}: {path} is a jax.Ref, which has no gradient. Differentiate its value: "
                "ref[...], or nnx.with_vars(params, ref=False)."
            )
        if not _lacks_gradient(leaf):
            continue
        kind = getattr(leaf, "dtype", type(leaf).__name__)
        raise TypeError(
            f"{CALLER}: a gradient requires real- or complex-valued inputs, but {path} has the "
            f"type {kind}. Move it to another argument with nnx.split(model, nnx.Param, ...) or "
            "eqx.partition, or for an integer pass allow_int=True."
        )


def _record_gradient(loss: PureLoss) -> tuple[Any, PyTree] | RecordingObstacle | None:
    """Emits a gradient call, and returns what ``jax.value_and_grad(loss, has_aux=True)`` would.

    If JAX must differentiate the loss immediately, it returns the reason. It returns None under
    another transformation, and for a loss about which JAX will raise an error.
    """
    params, structure = jax.tree.flatten(loss.params)
    # Under another transformation, such as vmap or an outer grad, the gradient is needed now.
    if not params or not all(map(is_only_staged, params)):
        return None
    if not all(map(is_float, params)):
        return NOT_REAL
    with recording(False):  # A gradient inside the loss, as in a penalty, is part of that loss.
        traced = _trace_loss(loss)
    jaxpr = traced.jaxpr
    loss_type, _ = traced.rebuild(jaxpr.out_avals)
    is_scalar = isinstance(loss_type, jax.core.ShapedArray) and loss_type.shape == ()
    if not is_scalar or not jnp.issubdtype(loss_type.dtype, jnp.floating):
        return None
    if obstacle := _find_obstacle(jaxpr):
        return obstacle

    # The step's arrays that the loss closes over, such as the batch, become operands of the call.
    is_traced = [isinstance(constant, jax.core.Tracer) for constant in jaxpr.consts]
    closed_over = list(itertools.compress(jaxpr.consts, is_traced))

    def without_closure(params: list[Any], closed_over: list[Any]) -> list[Any]:
        constants = replace_leaves(jaxpr.consts, is_traced, closed_over)
        return evaluate(jaxpr.with_consts(constants), params)

    paths = []
    for tree in loss.params:
        paths += [path for path, _ in leaves_with_paths(tree)]
    loss_jaxpr = jax.make_jaxpr(without_closure)(params, closed_over)
    num_outputs = len(loss_jaxpr.out_avals)
    loss_jaxpr, closed_over, written_refs = _replace_refs(loss_jaxpr, closed_over)
    loss_jaxpr, closed_over = _drop_unread_arrays(loss_jaxpr, closed_over)
    old_values = _find_old_values(loss, traced)
    old_values |= dict(enumerate((value for _, value in written_refs), start=num_outputs))
    updates = _list_updates(old_values, params, closed_over)
    recorded = TracedLoss(loss_jaxpr, len(params), tuple(paths), updates)
    results = gradient_p.bind(*params, *closed_over, loss=recorded)
    grads = results[: len(params)]
    outputs = results[len(params) :]
    for (ref, _), value in zip(written_refs, outputs[num_outputs:], strict=True):
        ref[...] = value
    return traced.rebuild(outputs[:num_outputs]), jax.tree.unflatten(structure, grads)


def _replace_refs(
    loss: Jaxpr, closed_over: list[Any]
) -> tuple[Jaxpr, list[Any], list[tuple[Any, Any]]]:
    """Lets a loss take the values of the Refs that it closes over, and return those that it writes.

    Returns:
      The new loss, its closed-over arrays, and ``(Ref, old value)`` for each further result.
    """
    refs = [x for x in closed_over if isinstance(x, jax.Ref)]
    if not refs:
        return loss, closed_over, []
    discharged = discharge_refs(loss)
    jaxpr = discharged.jaxpr
    is_ref = [isinstance(aval, jax.ref.AbstractRef) for aval in loss.in_avals]
    old_values = itertools.compress(jaxpr.invars, is_ref)
    new_values = jaxpr.outvars[-len(refs) :]
    is_written = [new is not old for old, new in zip(old_values, new_values, strict=True)]
    jaxpr, _ = dce_jaxpr(jaxpr, [True] * len(loss.out_avals) + is_written, instantiate=True)
    arrays = [x[...] if isinstance(x, jax.Ref) else x for x in closed_over]
    pairs = [pair for pair in zip(closed_over, arrays, strict=True) if isinstance(pair[0], jax.Ref)]
    written = list(itertools.compress(pairs, is_written))
    return jaxpr.with_consts(discharged.consts), arrays, written


def _find_old_values(loss: PureLoss, traced: TracedCall) -> dict[int, Any]:
    """Returns output index → old value, for the NNX variables that the loss changes."""
    outputs = [object() for _ in traced.jaxpr.out_avals]
    indices = {id(output): index for index, output in enumerate(outputs)}
    _, (_, changes) = traced.rebuild(outputs)
    pairs = loss.pair_with_old_values(changes)
    return {indices[id(new)]: old for old, new in pairs if id(new) in indices}


def _list_updates(
    old_values: dict[int, Any], params: list[Any], closed_over: list[Any]
) -> tuple[tuple[int, int | None], ...]:
    """Returns ``TracedLoss.updates``, without the variables that are differentiated."""
    positions = {id(array): index for index, array in enumerate([*params, *closed_over])}
    updates = []
    for output, old in old_values.items():
        position = positions.get(id(old))
        if position is None or position >= len(params):
            updates.append((output, position))
    return tuple(updates)


def _trace_loss(loss: PureLoss) -> TracedCall:
    """Traces the loss with the results that it has under ``jax.value_and_grad``.

    There JAX runs the rule of a ``custom_jvp`` or ``custom_vjp`` in place of its function. The
    *differing calls* are those in which the two return different types.
    """

    def trace(calls: DifferingCalls) -> TracedCall:
        def run(params: list[PyTree]) -> Any:
            with using_rule_results(calls):
                return loss(params)

        return trace_call(run, loss.params, reported_as=loss.describe())

    is_differentiated = [True] * len(jax.tree.leaves(loss.params))
    return trace_as_differentiated(trace, loss, [loss.params], is_differentiated)


def _drop_unread_arrays(loss: Jaxpr, closed_over: list[Any]) -> tuple[Jaxpr, list[Any]]:
    """Removes the closed-over arrays that a loss only passes to a call which ignores them.

    For example, a jitted method takes its whole ``TrainState``. The planner would then mistake
    Adam's moments for frozen weights of the loss.
    """
    if not any(map(is_float, closed_over)):
        return loss, closed_over
    if any(map(has_user_derivative, walk_equations(loss))):  # JAX would rewrite such a rule.
        return loss, closed_over
    num_params = len(loss.in_avals) - len(closed_over)
    is_required = [True] * num_params + [False] * len(closed_over)
    jaxpr, is_read = dce_jaxpr(loss.jaxpr, [True] * len(loss.out_avals), instantiate=is_required)
    unread = [aval for aval, read in zip(loss.in_avals, is_read, strict=True) if not read]
    if not any(map(is_float, unread)):
        return loss, closed_over
    read_arrays = itertools.compress(closed_over, is_read[num_params:])
    return jaxpr.with_consts(loss.consts), list(read_arrays)


def _find_obstacle(loss: Jaxpr) -> RecordingObstacle | None:
    """Returns the reason why a loss cannot be differentiated after the current trace, if any.

    A custom derivative is Python code that runs only under ``grad``, and may close over a tracer.
    """
    for constant in loss.consts:
        if isinstance(constant, jax.Ref) and not isinstance(constant, jax.core.Tracer):
            return READS_REF
    for equation in filter(has_user_derivative, walk_equations(loss)):
        if any(isinstance(x.aval, jax.ref.AbstractRef) for x in equation.invars):
            return RULE_WITH_REF  # Its backward pass may write to the Ref.
        rule = trace_custom_derivative(equation)
        if rule is None:  # Only the whole gradient shows whether and how this rule is called.
            return _find_obstacle_in_gradient(loss)
        if _has_tracer([*rule.forward.consts, *rule.backward.consts]):
            return RULE_WITH_CLOSURE
    return None


def _find_obstacle_in_gradient(loss: Jaxpr) -> RecordingObstacle | None:
    num_params = len(loss.in_avals)
    is_traced = [isinstance(constant, jax.core.Tracer) for constant in loss.consts]
    closed_over = list(itertools.compress(loss.consts, is_traced))

    def differentiate(params: list[Any], closed_over: list[Any]) -> list[Any]:
        constants = replace_leaves(loss.consts, is_traced, closed_over)
        return TracedLoss(loss.jaxpr.with_consts(constants), num_params).differentiate(*params)

    try:
        gradient = jax.make_jaxpr(differentiate)(loss.in_avals, closed_over)
    except jax.errors.UnexpectedTracerError:
        return RULE_WITH_CLOSURE
    except Exception as error:  # If tracing is not the cause, JAX's own gradient raises it again.
        return describe_failed_gradient(error)
    return RULE_WITH_CLOSURE if _has_tracer(gradient.consts) else None


def _has_tracer(constants: Sequence[Any]) -> bool:
    return any(isinstance(constant, jax.core.Tracer) for constant in constants)
