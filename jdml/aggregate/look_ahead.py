"""Keeps the numbers of released programs that get EAMSGD without ``elastic_average(momentum=)``.

With ``optax.sgd(lr, delta, nesterov=True)`` the parameters are the look-ahead point ``x + delta v``
instead of x. A later transformation that needs x must know delta, but Optax gives it neither the
settings nor the states of the others. Here delta is guessed from the chain's closures, with a
warning, and only for the chains that :func:`may_look_ahead` selects. If Optax changes the names of
its variables, nothing is found, which a test of ``elastic_average`` detects.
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

_decay: ContextVar[float] = ContextVar("decay", default=0.0)


def look_ahead() -> float:
    """The delta of the chain that is being initialized or updated; 0 without Nesterov's momentum.

    It is known only in chains from :func:`with_look_ahead`.
    """
    return _decay.get()


def may_look_ahead(opt_state: PyTree, params: PyTree) -> bool:
    """Whether a chain has ``elastic_average`` without momentum, and one momentum for all leaves."""

    def is_part(node: Any) -> bool:
        return isinstance(node, optax.TraceState) or "velocity" in getattr(node, "_fields", ())

    parts = [x for x in jax.tree.leaves(opt_state, is_leaf=is_part) if is_part(x)]
    traces = [jax.tree.structure(x.trace) for x in parts if isinstance(x, optax.TraceState)]
    elastic = any(hasattr(x, "center") and not jax.tree.leaves(x.velocity) for x in parts)
    return elastic and traces == [jax.tree.structure(params)]


def with_look_ahead(
    tx: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """The same chain, whose transformations can call :func:`look_ahead`."""
    decays = set(_nesterov_decays(tx, set()))
    if len(decays) != 1:
        return tx  # none, or several for different parameters
    (decay,) = decays
    warn_once_per_job(
        f"elastic_average follows an optimizer with Nesterov's momentum {decay}, which is treated "
        "as EAMSGD's momentum. Pass it explicitly instead: optax.sgd(lr), elastic_average(..., "
        f"momentum={decay})."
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
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # a variable without a value
            found[name] = cell.cell_contents
    return found
