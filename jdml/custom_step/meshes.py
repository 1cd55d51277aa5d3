"""Decides whether a ``jdml.jit`` step runs on a mesh of the user's, or on a planned one.

The compiler's passes need Auto axes with jdml's names, such as ``data`` or ``model``. So even a
step with a mesh of the user's runs on the planner's mesh.
"""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

from jdml._internals.meshes import MeshContext
from jdml.compiler.planning.mesh import get_fixed_sizes
from jdml.compiler.step_plan import Decision
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.pins import find_pinned_mesh
from jdml.custom_step.specs import get_mesh_sharding
from jdml.sharding.mesh import WORKERS
from jdml.sharding.user_mesh.caller import replacing_callers_mesh
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.sharding.user_mesh.roles import COMMON_NAMES, UserMesh
from jdml.step.capture.user_mesh import find_mesh_of_arrays, find_user_mesh


@contextlib.contextmanager
def hiding_callers_mesh(options: JitOptions) -> Iterator[None]:
    """Keeps the mesh of ``jax.set_mesh`` from conflicting with the planner's during a call.

    Its axes become Auto axes. If the planner may rename them, the mesh is unset instead.
    """
    callers = MeshContext.current()
    if callers.concrete.empty:
        yield
        return
    context = MeshContext.empty()
    if not options.axis_roles and callers.concrete.shape.keys() <= COMMON_NAMES.keys():
        mesh = with_auto_axes(callers.concrete)
        context = MeshContext(mesh.abstract_mesh, mesh)
    with replacing_callers_mesh(context):
        yield


def find_given_mesh(options: JitOptions) -> Decision[UserMesh] | None:
    """Returns the mesh from the options or ``jax.set_mesh``; None if it has to be chosen."""
    given = find_user_mesh(options, find_pinned_mesh(options))
    if given is None:
        get_fixed_sizes(options.mesh, CALLER)  # Rejects wrong sizes before the step is traced.
    return given


def find_state_mesh(
    options: JitOptions, state: Iterable[Any], accepts_replicated: bool
) -> Decision[UserMesh] | None:
    """Returns the mesh on which these arrays are sharded, unless the options ask for another.

    If all are replicated, their mesh counts only with ``accepts_replicated``, and only if it has
    no pipeline stages and no axis without a role.
    """
    shardings = [array.sharding for array in state if get_mesh_sharding(array)]
    found = find_mesh_of_arrays(options, shardings, "the state is already on it")
    if found is None:
        return None
    user = found.value
    if all(sharding.is_fully_replicated for sharding in shardings):
        has_idle_axes = user.axes_without_role or user.planner_mesh.shape.get("stage", 1) > 1
        if has_idle_axes or not accepts_replicated:
            return None
    return found


def check_worker_axis(options: JitOptions, user: UserMesh | None) -> None:
    """Raises ``ValueError`` unless ``workers=`` names the axis with the role ``data``."""
    own_name = user and user.user_names.get(WORKERS)
    if options.workers not in (None, WORKERS, own_name):
        raise ValueError(
            f"{CALLER}: workers={options.workers!r} needs a mesh on which that axis has the role "
            f"{WORKERS!r}. Pass that mesh as mesh=, or use workers={WORKERS!r}."
        )
