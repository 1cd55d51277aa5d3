"""Converts the arrays and the current mesh on the way into and out of the Trainer.

The rest of the Trainer sees only the planner's mesh, and never the user's. Converting an array only
relabels its sharding. If the meshes are equal, nothing changes.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._internals.meshes import MeshContext
from jdml._typing import PyTree
from jdml.sharding.mesh import WORKERS
from jdml.sharding.user_mesh.caller import (
    call_in_callers_mesh,
    choose_result_mesh,
    is_callers_mesh_hidden,
    replacing_callers_mesh,
)
from jdml.sharding.user_mesh.explicit import convert_axis_types, is_explicit_mesh_set
from jdml.sharding.user_mesh.methods import naming_data_axis
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec
from jdml.train import TrainState
from jdml.train.running.settings import HookResult, RunKeywords, StepHook


@contextlib.contextmanager
def hiding_user_mesh(user: UserMesh | None) -> Iterator[None]:
    """Unsets the mesh of ``jax.set_mesh`` in the context, if the planner cannot work under it.

    jdml's Optax transformations then treat the user's name for the data axis as ``data``.
    """
    if not is_explicit_mesh_set() and (user is None or user.mesh == user.planner_mesh):
        yield
        return
    data_axis = user.user_names.get(WORKERS, WORKERS) if user else WORKERS
    with replacing_callers_mesh(MeshContext.empty()), naming_data_axis(data_axis):
        yield


class MeshBoundary:
    """The conversions of one Trainer.

    Args:
      user: The Trainer's mesh, as the user and as the planner see it.
      needs_explicit_axes: Whether the model only runs on Explicit axes.
    """

    def __init__(self, user: UserMesh, needs_explicit_axes: bool) -> None:
        self.user = user
        self._needs_explicit_axes = needs_explicit_axes
        self._has_two_meshes = user.mesh != user.planner_mesh

    def move_to(self, mesh: Mesh) -> None:
        """Switches to a new mesh that jdml has chosen, which is also the user's from then on."""
        self.user = UserMesh(mesh, mesh)

    @property
    def is_needed(self) -> bool:
        """Whether there is anything to convert. Ask this outside of :meth:`enter`."""
        return self._has_two_meshes or is_explicit_mesh_set()

    @property
    def result_mesh(self) -> UserMesh:
        """The mesh with the axis types that the caller gets."""
        return choose_result_mesh(self.user, self._needs_explicit_axes)

    def enter(self) -> contextlib.AbstractContextManager[None]:
        """Returns the context in which a method of the Trainer works."""
        return hiding_user_mesh(self.user)

    def to_planner(self, tree: PyTree) -> PyTree:
        """Converts the user's arrays."""
        if self._has_two_meshes or is_callers_mesh_hidden():
            return convert_axis_types(self.user.to_planner(tree))
        return tree

    def to_user(self, tree: PyTree) -> PyTree:
        """Converts results."""
        return self.result_mesh.to_user(tree)

    def specs_to_user(self, specs: PyTree) -> PyTree:
        """Returns the planner's specs with the user's axis names."""
        if not self.user.is_renamed:
            return specs
        return jax.tree.map(lambda spec: rename_spec(spec, self.user.user_names), specs)

    def convert_run_options(self, options: RunKeywords) -> RunKeywords:
        """Returns the options of ``fit`` with callbacks that run on the user's mesh."""
        converted: Any = dict(options)
        if not is_callers_mesh_hidden():
            return converted
        for name in ("stop_when", "of_step", "on_start"):
            if callable(callback := options.get(name)):
                converted[name] = functools.partial(call_in_callers_mesh, callback)
        if hook := options.get("between"):
            converted["between"] = functools.partial(self._call_hook, hook)
        if axes := options.get("counted_axes"):
            names = self.user.planner_names
            converted["counted_axes"] = jax.tree.map(lambda axis: names.get(axis, axis), axes)
        return converted

    def _call_hook(
        self,
        hook: StepHook,
        state: TrainState,
        step: int,
        metrics: Any,
        stopping: Callable[[], int],
    ) -> HookResult | None:
        user_state = self.to_user(state)
        result = call_in_callers_mesh(hook, user_state, step, self.to_user(metrics), stopping)
        if result is None:
            return None
        # The loop recognizes an unchanged state by its identity.
        new_state = state if result.state is user_state else self.to_planner(result.state)
        return result._replace(state=new_state)
