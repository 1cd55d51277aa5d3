"""Calls code that may have been written for Explicit axes, from a program without a planner.

``make_step`` and ``make_evaluate`` compile for Auto axes, on which most code traces. Code that
needs Explicit axes is traced with them, and replayed with its layouts as constraints::

    before: y = dot(x, w, out_sharding=P("data", "model"))
    after:  y = with_sharding_constraint(dot(x, w), P("data", "model"))
"""

from collections.abc import Callable, Sequence

from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.user_mesh.explicit import (
    call_with_explicit_fallback,
    with_auto_axes,
    with_explicit_axes,
)
from jdml.sharding.user_mesh.replay import StatisticFinder
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.sharding.user_mesh.tracer import UserMeshTracer


class ExplicitFallback:
    """Calls functions of one program. The arguments are those of ``UserMeshTracer``.

    Attributes:
      is_used: Whether a function has needed Explicit axes.
    """

    def __init__(
        self, caller: str, mesh: Mesh, find_statistic: StatisticFinder | None = None
    ) -> None:
        user = UserMesh(with_explicit_axes(mesh), with_auto_axes(mesh))
        self._tracer = UserMeshTracer(caller, user, find_statistic, keeps_layouts=True)
        self._tracer.needs_explicit_axes = True
        self.is_used = False

    def call(
        self, function: Callable[..., PyTree], *args: PyTree, get_specs: Callable[[], Sequence[P]]
    ) -> PyTree:
        """Returns ``function(*args)`` inside a trace; ``get_specs`` returns each leaf's spec."""

        def replay() -> PyTree:
            self.is_used = True
            return self._tracer.call(function, *args, get_specs=get_specs)

        return call_with_explicit_fallback(lambda: function(*args), replay)
