"""Lets the planner and all of its candidate programs share one trace of the user's step.

The planner compiles several candidates to find one that fits in memory, and tracing is slow.

As under ``jax.jit``, a program must read Python's globals at its first call. So a trace is kept
only until control returns to the user, and a step is traced again after ``step.init``.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

from jax.extend.core import Jaxpr

from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.arguments import to_abstract
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.tracing.trace_cache import has_mesh_in_types, has_user_derivative, make_cache_key
from jdml.tracing.walk import walk_equations


class TraceReuse:
    """The newest trace of a step without ``workers=``.

    Create it under the same JAX settings as ``analysis``, because they are part of its cache key.

    Args:
      analysis: The analysis of the planner's trace.
      types: The types of that trace's arguments.
      had_mesh: Whether that trace has had the step's mesh as JAX's current one.
    """

    def __init__(self, analysis: StepAnalysis, types: Sequence[Any], had_mesh: bool) -> None:
        self._analysis = analysis
        self._had_mesh = had_mesh
        self._is_closed = False
        self._key = make_cache_key(list(types))
        self._jaxpr: Jaxpr | None = analysis.trace.jaxpr

    def get(self, leaves: Sequence[Any], trace: Callable[[list[Any]], Jaxpr]) -> Jaxpr:
        """Returns a jaxpr that is equivalent to ``trace(leaves)``."""
        if not self._is_independent_of_shardings:
            return trace(list(leaves))
        key = make_cache_key(list(leaves))
        if self._jaxpr is not None and key == self._key:
            return self._jaxpr
        # Without a mesh in the types, JAX has the traces of the model's jnp calls in its cache.
        jaxpr = trace(list(map(to_abstract, leaves)))
        if not self._is_closed:
            self._key, self._jaxpr = key, jaxpr
        return jaxpr

    def forget(self) -> None:
        """Makes the next program trace the step again."""
        self._jaxpr = None

    def close(self) -> None:
        """Makes all further programs trace the step again."""
        self.forget()
        self._is_closed = True

    @functools.cached_property
    def _is_independent_of_shardings(self) -> bool:
        """Whether one trace is valid for any shardings of the arguments."""
        step = self._analysis.step
        if not step.is_planned:  # `jit_step` traces on the final mesh, with JAX's own gradients.
            return True
        # With rules, renamed axes or Explicit axes, the trace depends on the mesh.
        if step.options.rules is not None or step.tracer.always_replays:
            return False
        jaxpr = self._analysis.trace.jaxpr
        for program in (jaxpr, *(call.params["loss"].jaxpr for call in find_gradient_calls(jaxpr))):
            for equation in walk_equations(program):
                if has_user_derivative(equation):  # Its rule may close over the old tracers.
                    return False
                if not self._had_mesh and has_mesh_in_types(equation):
                    return False
        return True
