"""Finds the user's own mesh for a step: in ``mesh=``, in ``jax.set_mesh``, or under the state.

The step is planned and run on the *planner's mesh*, which has the same devices, but Auto axes that
are named for their roles (see ``jdml.sharding.user_mesh``).
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from jax.sharding import Mesh, NamedSharding

from jdml._internals.meshes import MeshContext
from jdml.compiler.planning.mesh import get_fixed_sizes
from jdml.compiler.planning.sharding_plan import resolve_user_mesh
from jdml.compiler.planning.user_mesh import read_user_mesh, translate_options
from jdml.compiler.step_plan import Decision
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.pins import find_pinned_mesh
from jdml.sharding.mesh import WORKERS
from jdml.sharding.user_mesh.caller import get_callers_context, replacing_callers_mesh
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.sharding.user_mesh.roles import COMMON_NAMES, UserMesh


@contextlib.contextmanager
def hiding_callers_mesh(options: JitOptions) -> Iterator[None]:
    """Gives the mesh of ``jax.set_mesh`` Auto axes, or unsets it if the planner renames them."""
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
    if user := read_user_mesh(options):
        reason = resolve_user_mesh(translate_options(options, user)).reason
        return _decide(user, reason)
    if options.mesh is None and options.devices is None and (pinned := find_pinned_mesh(options)):
        user = UserMesh.from_roles(CALLER, pinned, options.axis_roles)
        return _decide(user, "the mesh of the given shardings")
    current = get_callers_context().concrete
    if options.mesh is None and options.devices is None and not current.empty:
        user = UserMesh.from_roles(CALLER, current, options.axis_roles)
        return _decide(user, "the mesh of jax.set_mesh")
    _check_supported_axes(get_fixed_sizes(options.mesh, CALLER))
    return None


def find_state_mesh(
    options: JitOptions, state: Iterable[Any], accepts_replicated: bool
) -> Decision[UserMesh] | None:
    """Returns the mesh on which these arrays are sharded, unless the options ask for another.

    With ``accepts_replicated``, a mesh on which they are replicated is the second choice.
    """
    if options.mesh is not None or options.devices is not None:
        return None
    shardings = []
    for array in state:
        sharding: Any = getattr(array, "sharding", None)
        if isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, Mesh):
            shardings.append(sharding)
    if not shardings:
        return None
    sharding = min(shardings, key=lambda sharding: sharding.is_fully_replicated)
    user = UserMesh.from_roles(CALLER, sharding.mesh, options.axis_roles)
    has_idle_axes = user.axes_without_role or user.planner_mesh.shape.get("stage", 1) > 1
    if sharding.is_fully_replicated and (not accepts_replicated or has_idle_axes):
        return None
    return _decide(user, "the state is already on it")


def get_planner_mesh(decision: Decision[UserMesh] | None) -> Decision[Mesh] | None:
    """Returns the same decision for the planner's mesh."""
    if decision is None:
        return None
    return Decision(decision.value.planner_mesh, decision.chosen_by, decision.reason)


def check_worker_axis(options: JitOptions, user: UserMesh | None) -> None:
    """Raises ``ValueError`` unless ``workers=`` names the axis with the role ``data``."""
    own_name = user and user.user_names.get(WORKERS)
    if options.workers not in (None, WORKERS, own_name):
        raise ValueError(
            f"{CALLER}: workers={options.workers!r} needs a mesh on which that axis has the role "
            f"{WORKERS!r}. Pass that mesh as mesh=, or use workers={WORKERS!r}."
        )


def _decide(user: UserMesh, reason: str) -> Decision[UserMesh]:
    _check_supported_axes(user.planner_mesh.shape)
    return Decision(user, "user", reason)


def _check_supported_axes(sizes: Mapping[str, int]) -> None:
    if sizes.get("stage", 1) > 1:
        raise ValueError(
            f"{CALLER}: the axis 'stage' needs a pipeline, which only jdml.Trainer builds. Use the "
            "Trainer, or give these devices to 'fsdp' or 'model'."
        )
