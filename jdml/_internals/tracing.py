"""Reads JAX's private state about the current trace."""

from collections.abc import Hashable
from typing import Any


def tracing_context() -> tuple[Hashable, ...]:
    """Returns the part of ``jax.jit``'s tracing cache key that does not depend on the arguments.

    It consists of JAX's configuration, the current mesh, the user contexts and the mapped axes.
    Axes of size 1 are left out, because a collective over them changes no value.
    """
    from jax._src import config, core

    axes = core.get_axis_env()
    settings = (x for x in config.trace_context() if x is not axes)
    return *settings, *((name, size) for name, size in axes.axis_sizes.items() if size > 1)


def is_only_staged(x: Any) -> bool:
    """Whether a value goes straight into a jaxpr, without ``grad`` or ``vmap`` in between."""
    from jax.interpreters.partial_eval import DynamicJaxprTracer

    return isinstance(x, DynamicJaxprTracer)


def is_outside_of_traces() -> bool:
    """Whether no JAX transformation is tracing the caller."""
    from jax._src import core

    return core.trace_state_clean()


def closes_over_tracer(traced: Any) -> bool:
    """Whether a ``jax.stages.Traced`` has a tracer among its constants, which become arguments."""
    from jax.core import Tracer

    return any(isinstance(constant, Tracer) for constant in traced._consts)
