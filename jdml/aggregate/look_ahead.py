"""Backward compatibility for ``elastic_average`` after an optimizer with Nesterov momentum.

EAMSGD (elastic averaging with momentum) is normally selected with ``elastic_average(momentum=)``.
Programs written for earlier releases instead put ``optax.sgd(lr, delta, nesterov=True)`` before it
in the Optax chain. This module keeps their results unchanged.

With Nesterov momentum, the parameters are the look-ahead point ``x + delta v`` instead of x.
``elastic_average`` needs delta to recover x, but Optax does not expose one transformation's
settings or state to another. The training step therefore infers delta from the chain's closures,
with a warning, and only for the chains that :func:`may_look_ahead` selects. If Optax renames its
closure variables, nothing is found; a test of ``elastic_average`` detects this.
"""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from types import FunctionType
from typing import Any

import jax
import optax

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning

_decay: ContextVar[float] = ContextVar("decay", default=0.0)


def look_ahead() -> float:
    """Returns the Nesterov momentum of the chain that is being initialized or updated.

    The result is 0 without Nesterov momentum, and outside chains wrapped by
    :func:`with_look_ahead`.
    """
    return _decay.get()


def may_look_ahead(opt_state: PyTree, params: PyTree) -> bool:
    """Checks whether an optimizer state may belong to a chain that relies on this inference.

    Such a chain has ``elastic_average`` without momentum, and exactly one ``optax.trace``, which
    covers all parameters.
    """

    def is_momentum_state(node: Any) -> bool:
        return isinstance(node, optax.TraceState) or "velocity" in getattr(node, "_fields", ())

    states = [
        x for x in jax.tree.leaves(opt_state, is_leaf=is_momentum_state) if is_momentum_state(x)
    ]
    traces = [jax.tree.structure(x.trace) for x in states if isinstance(x, optax.TraceState)]
    # The state of elastic_average has a `center`, and an empty `velocity` without momentum.
    elastic = any(hasattr(x, "center") and not jax.tree.leaves(x.velocity) for x in states)
    return elastic and traces == [jax.tree.structure(params)]


def with_look_ahead(
    tx: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Wraps ``tx`` so that :func:`look_ahead` returns its Nesterov momentum, if that is unique."""
    decays = set(_nesterov_decays(tx, set()))
    if len(decays) != 1:
        return tx  # none, or several for different parameters
    (decay,) = decays
    warn_once_per_job(
        f"elastic_average follows an optimizer with Nesterov's momentum {decay}, which is treated "
        "as EAMSGD's momentum. Pass it explicitly instead: optax.sgd(lr), elastic_average(..., "
        f"momentum={decay}).",
        ResultWarning,
    )

    def with_decay(function: Callable[..., Any], *args: Any, **extra: Any) -> Any:
        token = _decay.set(decay)
        try:
            return function(*args, **extra)
        finally:
            _decay.reset(token)

    return optax.GradientTransformationExtraArgs(
        partial(with_decay, tx.init), partial(with_decay, tx.update)
    )


def _nesterov_decays(value: Any, seen: set[int]) -> Iterator[float]:
    """The decay of every ``optax.trace(decay, nesterov=True)`` that ``value`` refers to."""
    if id(value) in seen:
        return
    seen.add(id(value))
    inner: list[Any] = []
    if isinstance(value, tuple | list):
        inner = list(value)
    elif isinstance(value, dict):
        inner = list(value.values())
    elif isinstance(value, FunctionType):
        variables = _closure(value)
        decay = variables.get("decay")
        if variables.get("nesterov") is True and isinstance(decay, int | float):
            yield float(decay)
        inner = list(variables.values())
    for each in inner:
        yield from _nesterov_decays(each, seen)


def _closure(function: FunctionType) -> dict[str, Any]:
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # a variable without a value
            variables[name] = cell.cell_contents
    return variables
