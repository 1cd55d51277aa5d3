"""Finds the user's own mesh for ``jdml.jit`` and the Trainer, and renames its axes in the options.

The planner, which chooses the shardings, knows only Auto axes with jdml's names. It therefore works
on the planner's mesh. A ``UserMesh`` holds that mesh and the user's, and
``jdml.sharding.user_mesh`` converts arrays and traced code between them.
"""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr
from jax.sharding import Mesh, NamedSharding

from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.mesh import resolve_mesh
from jdml.compiler.planning.sharding_plan import resolve_user_mesh
from jdml.compiler.step_plan import Decision
from jdml.sharding.user_mesh.caller import get_callers_context
from jdml.sharding.user_mesh.roles import AxisRoles, UserMesh, choose_planner_names, rename_spec
from jdml.tracing.walk import describe_location, walk_equation_paths


def find_user_mesh(options: PlanOptions, pinned: Mesh | None = None) -> Decision[UserMesh] | None:
    """Returns the mesh of ``mesh=``, else ``pinned``, else that of ``jax.set_mesh``.

    ``pinned`` is the mesh of any shardings among the options. The result is None if there is no
    mesh, or if ``mesh=`` or ``devices=`` leaves one to the planner.
    """
    if not options.plans_mesh:  # mesh= leaves nothing to choose.
        user = pair_with_planner_mesh(
            options.caller, options.mesh, options.devices, options.axis_roles
        )
        return Decision(user, "user", resolve_user_mesh(translate_options(options, user)).reason)
    if pinned is not None:
        return _adopt(options, pinned, "the mesh of the given shardings")
    current = get_callers_context().concrete
    return None if current.empty else _adopt(options, current, "the mesh of jax.set_mesh")


def find_mesh_of_arrays(
    options: PlanOptions, shardings: Iterable[Any], reason: str
) -> Decision[UserMesh] | None:
    """Returns the mesh of the first sharded array, or else of a replicated one."""
    # The shapes from `eval_shape` have a mesh without devices.
    named = [x for x in shardings if isinstance(x, NamedSharding) and isinstance(x.mesh, Mesh)]
    if not named:
        return None
    sharding: Any = min(named, key=lambda sharding: sharding.is_fully_replicated)
    return _adopt(options, sharding.mesh, reason)


def _adopt(options: PlanOptions, mesh: Mesh, reason: str) -> Decision[UserMesh] | None:
    """Takes a mesh that the user's program already has, unless the options ask for another."""
    if options.mesh is not None or options.devices is not None:
        return None
    return Decision(UserMesh.from_roles(options.caller, mesh, options.axis_roles), "user", reason)


def get_planner_mesh(decision: Decision[UserMesh] | None) -> Decision[Mesh] | None:
    """Returns the same decision for the planner's mesh."""
    if decision is None:
        return None
    return Decision(decision.value.planner_mesh, decision.chosen_by, decision.reason)


def pair_with_planner_mesh(
    caller: str, given: Any, devices: Sequence[Any] | None = None, roles: AxisRoles | None = None
) -> UserMesh:
    """Returns both the user's and the planner's mesh, for a ``Mesh`` or a dict of axis sizes."""
    if not isinstance(given, Mapping):
        mesh = resolve_mesh(given, devices, caller)
        return UserMesh.from_roles(caller, mesh, roles)
    role_by_user_name = choose_planner_names(caller, given, roles)
    sizes = {role_by_user_name[axis]: size for axis, size in given.items()}
    planner_mesh = resolve_mesh(sizes, devices, caller)
    user_name_by_role = {role: name for name, role in role_by_user_name.items()}
    names = []
    for role in planner_mesh.axis_names:
        # The planner adds missing roles as axes of size 1. Avoid a clash with the user's names.
        added_name = f"unused_{role}" if role in role_by_user_name else role
        names.append(user_name_by_role.get(role, added_name))
    mesh = Mesh(planner_mesh.devices, tuple(names), axis_types=planner_mesh.axis_types)
    return UserMesh(mesh, planner_mesh)


def translate_options[OptionsT: PlanOptions](options: OptionsT, user: UserMesh | None) -> OptionsT:
    """Returns the options with the planner's axis names in ``mesh``, ``specs`` and ``rules``.

    Raises:
      ValueError: ``axis_roles`` is given, but there is no mesh for it to describe.
    """
    if user is None and options.axis_roles:
        raise ValueError(
            f"{options.caller}: axis_roles= describes your own mesh, but there is none. Pass a "
            "Mesh, or all of its sizes, as mesh=."
        )
    if user is None or not user.is_renamed:
        return options
    names = user.planner_names
    mesh = options.mesh
    if isinstance(mesh, Mesh):
        mesh = user.planner_mesh
    elif mesh is not None:
        mesh = dict(user.planner_mesh.shape)
    return dataclasses.replace(
        options,
        mesh=mesh,
        specs=jax.tree.map(lambda spec: rename_spec(spec, names), options.specs),
        rules=options.rules and options.rules.rename_axes(names),
    )


def describe_new_types(caller: str, path: str) -> str:
    """Returns the warning for weights that the planner has sharded over Explicit axes."""
    return (
        f"{caller}: weights such as {path} are now sharded over Explicit axes, so calling the "
        "model directly may raise ShardingTypeError. Call it inside jdml.jit, or create the mesh "
        "with Auto axes, as jdml.make_mesh does."
    )


def check_same_devices(caller: str, jaxpr: Jaxpr, *meshes: Mesh) -> None:
    """Raises ``ValueError`` for a constraint or a ``shard_map`` on devices that no mesh has."""
    allowed = [list(mesh.devices.flat) for mesh in meshes]
    for path in walk_equation_paths(jaxpr):
        params = path[-1].params
        sharding: Any = params.get("sharding")
        is_constraint = path[-1].primitive.name == "sharding_constraint"
        if is_constraint and sharding.num_devices == 1 and min(map(len, allowed)) > 1:
            raise ValueError(
                f"{caller}: the constraint at {describe_location(*path)} is for one device, but "
                "the step runs on several. Remove it, or pass that device in devices=."
            )
        used = getattr(sharding, "mesh", params.get("mesh"))
        if isinstance(used, Mesh) and not used.empty and list(used.devices.flat) not in allowed:
            raise ValueError(
                f"{caller}: the code at {describe_location(*path)} uses the mesh "
                f"{dict(used.shape)}, whose devices differ from the step's, or have another order. "
                "Pass the model's own Mesh as mesh=."
            )
