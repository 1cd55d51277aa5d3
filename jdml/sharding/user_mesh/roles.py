"""Finds the role of each axis of the user's mesh, and renames axes in both directions."""

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import quoted, refuse
from jdml._internals.meshes import relabel_array
from jdml._typing import PyTree
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import with_auto_axes

AxisRoles = Mapping[str, str | None]
"""Axis name → its role, or None for an axis that is left to the model's annotations."""

COMMON_NAMES = {
    "data": ("batch", "dp", "replica", "data_parallel"),
    "fsdp": (),
    "model": ("tp", "tensor", "mp", "mdl", "model_parallel", "tensor_parallel"),
    "seq": ("sp", "cp", "sequence", "context"),
    "expert": ("ep", "experts"),
    "stage": ("pp", "pipeline", "stages"),
}
"""Role → the other axis names that have it by default."""


def check_axis_roles(caller: str, roles: Any) -> None:
    """Raises ``ValueError`` unless ``roles`` is None or valid :data:`AxisRoles`."""
    if roles is None:
        return
    known = (*COMMON_NAMES, None)
    if not isinstance(roles, Mapping) or any(role not in known for role in roles.values()):
        expected = f"a dict from your mesh's axis names to {quoted(COMMON_NAMES, 6)} or None"
        refuse(caller, "axis_roles", roles, expected)
    given = list(filter(None, roles.values()))
    if len(set(given)) < len(given):
        hint = "to shard the batch over two axes, give one of them the role 'fsdp'"
        refuse(caller, "axis_roles", roles, "at most one axis for each role", hint)


def choose_planner_names(
    caller: str, sizes: Mapping[str, Any], roles: AxisRoles | None
) -> dict[str, str]:
    """Returns the planner's name for each axis: its role, or else a name that is not a role."""
    chosen = dict(roles or {})
    if unknown := [axis for axis in chosen if axis not in sizes]:
        raise ValueError(
            f"{caller}: axis_roles names {quoted(unknown)}, but the mesh has the axes "
            f"{tuple(sizes)}. Its keys are your axis names, as in {{'x': 'data'}}."
        )
    for role, other_names in COMMON_NAMES.items():
        candidates = [axis for axis in (role, *other_names) if axis in sizes and axis not in chosen]
        if candidates and role not in chosen.values():
            # Meshes often list every kind of parallelism, and give the unused ones the size 1.
            chosen[min(candidates, key=lambda axis: sizes[axis] == 1)] = role
    names = {}
    for axis in sizes:
        without_role = f"own_{axis}" if axis in COMMON_NAMES else axis
        names[axis] = chosen.get(axis) or without_role
    return names


def rename_spec(spec: P, names: Mapping[str, str]) -> P:
    """Returns the spec with new names for the axes in ``names``."""
    entries = []
    for entry in spec.partitions:
        if entry is not P.UNCONSTRAINED:
            entry = axes_to_entry(names.get(axis, axis) for axis in entry_to_axes(entry))
        entries.append(entry)
    return P(*entries)


@dataclasses.dataclass(frozen=True)
class UserMesh:
    """One arrangement of devices, as the user and as the planner see it.

    Attributes:
      mesh: The user's mesh.
      planner_mesh: The same mesh with Auto axes that are named for their roles.
    """

    mesh: Mesh
    planner_mesh: Mesh

    @classmethod
    def from_roles(cls, caller: str, mesh: Mesh, roles: AxisRoles | None) -> UserMesh:
        """Pairs a mesh with the planner's, given the user's ``axis_roles``."""
        names = choose_planner_names(caller, mesh.shape, roles)
        return cls(mesh, _with_names(with_auto_axes(mesh), tuple(names.values())))

    @functools.cached_property
    def planner_names(self) -> dict[str, str]:
        """The user's axis name → the planner's."""
        return dict(zip(self.mesh.axis_names, self.planner_mesh.axis_names, strict=True))

    @functools.cached_property
    def user_names(self) -> dict[str, str]:
        """The planner's axis name → the user's."""
        return dict(zip(self.planner_mesh.axis_names, self.mesh.axis_names, strict=True))

    @property
    def is_renamed(self) -> bool:
        """Whether the two meshes have different axis names."""
        return self.mesh.axis_names != self.planner_mesh.axis_names

    @property
    def needs_translation(self) -> bool:
        """Whether the user's mesh has an Explicit axis, or one that is not named for its role."""
        return self.mesh != self.planner_mesh or bool(self.axes_without_role)

    @property
    def axes_without_role(self) -> list[str]:
        """The user's names of the axes of several devices that the planner does not use."""
        unknown = (axis for axis, name in self.planner_names.items() if name not in COMMON_NAMES)
        return [axis for axis in unknown if self.mesh.shape[axis] > 1]

    def to_planner(self, tree: PyTree) -> PyTree:
        """Converts the arrays, shapes and shardings on the user's mesh; others are unchanged."""
        return change_mesh(tree, self.mesh, self.planner_mesh)

    def to_user(self, tree: PyTree) -> PyTree:
        """Reverses :meth:`to_planner`."""
        return change_mesh(tree, self.planner_mesh, self.mesh)

    def with_auto_axes(self) -> UserMesh:
        """Returns the pair in which the user's mesh has Auto axes too."""
        return UserMesh(with_auto_axes(self.mesh), self.planner_mesh)

    def describe(self) -> list[str]:
        """Returns a message on the roles of the axes, unless all are named for theirs."""
        parts = []
        for axis, name in self.planner_names.items():
            if axis in self.axes_without_role:
                parts.append(f"{axis!r} has no role, and is left to the model's annotations")
            elif name != axis and name in COMMON_NAMES:
                parts.append(f"{axis!r} has the role {name}")
        if not parts:
            return []
        return [f"in your mesh, {'; '.join(parts)} (axis_roles= changes this)"]


def change_mesh(tree: PyTree, old: Mesh, new: Mesh) -> PyTree:
    """Relabels what is on ``old``, with any axis types, for a mesh with the same device array."""

    def convert(leaf: Any) -> Any:
        if isinstance(leaf, NamedSharding):
            return _convert_sharding(leaf, old, new) or leaf
        converted = _convert_sharding(getattr(leaf, "sharding", None), old, new)
        return relabel_array(leaf, converted) if converted else leaf

    return jax.tree.map(convert, tree)


@functools.lru_cache(maxsize=4096)  # It runs for each array in each step.
def _convert_sharding(sharding: Any, old: Mesh, new: Mesh) -> NamedSharding | None:
    """Returns the equivalent sharding on ``new``, or None if there is nothing to convert."""
    if not isinstance(sharding, NamedSharding) or sharding.mesh == new:
        return None
    if not isinstance(sharding.mesh, Mesh) or with_auto_axes(sharding.mesh) != with_auto_axes(old):
        return None
    names = dict(zip(old.axis_names, new.axis_names, strict=True))
    return sharding.update(mesh=new, spec=rename_spec(sharding.spec, names))


@functools.cache
def _with_names(mesh: Mesh, names: tuple[str, ...]) -> Mesh:
    return Mesh(mesh.devices, names, axis_types=mesh.axis_types)
