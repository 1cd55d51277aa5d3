"""Decides which of a model's sharding annotations apply to a mesh, for both entry points.

The planner chooses the mesh and infers all specs as if the model had no annotations. A usable
annotation then replaces the spec of its own array, and a message names those that are not usable.
"""

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import quoted
from jdml._typing import PyTree
from jdml.compiler.options import PlanOptions
from jdml.sharding.annotations import AnnotationReader
from jdml.sharding.rules import Rules, list_spec_axes
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec

INFERRED_SPECS = "inferred specs"
"""Names the layout without the model's annotations, tried if the step is too large with them."""

TOO_LARGE = "the step does not fit in memory with them; annotate more dims, or change mesh="


class ModelAnnotations:
    """The annotations in a tree, as they apply to a mesh. One that is not usable raises no error.

    Args:
      tree: Arrays or shapes with their annotations, which use the user's axis names.
      user: The mesh.
      reserved_roles: The axes that hold workers or pipeline stages, and so may shard no weight.
      expected_names: Names that need no message if they shard nothing.
      rules, axis_rules: As for :class:`AnnotationReader`.

    Attributes:
      leaves: The leaves of the tree.
    """

    def __init__(
        self,
        tree: PyTree,
        user: UserMesh,
        *,
        reserved_roles: Collection[str] = (),
        expected_names: Collection[str] = (),
        rules: Rules | None = None,
        axis_rules: Sequence[Any] | None = None,
    ) -> None:
        self._user = user
        self._expected_names = expected_names
        self._reserved_names = set()
        # The reader leaves out axes of size 1, so it gets one position of each reserved axis.
        positions = []
        for role, name in user.user_names.items():
            if role in reserved_roles:
                self._reserved_names.add(name)
                positions.append(slice(1))
            else:
                positions.append(slice(None))
        shardable = Mesh(user.mesh.devices[tuple(positions)], user.mesh.axis_names)
        self._reader = AnnotationReader(tree, shardable, rules, axis_rules=axis_rules)
        self._paths: dict[int, str] = {}
        self._specs: dict[int, P] = {}
        self._misfits: list[str] = []
        self.leaves = self._reader.leaves

    def read_specs(self, paths: Mapping[int, str]) -> dict[int, P]:
        """Returns leaf index → spec with the planner's names, for the usable ones in ``paths``."""
        specs = {}
        for index, path in paths.items():
            try:
                spec = self._reader.read_spec(self.leaves[index], path)
            except ValueError as error:
                self._misfits.append(str(error))
                continue
            if spec is not None:
                specs[index] = rename_spec(spec, self._user.planner_names)
        self._paths |= paths
        self._specs |= specs
        return specs

    def read_result_specs(self, skip: Container[int]) -> dict[int, P]:
        """Like :meth:`AnnotationReader.read_result_specs`, with the planner's names."""
        specs = self._reader.read_result_specs(skip)
        return {index: rename_spec(spec, self._user.planner_names) for index, spec in specs.items()}

    def describe_kept(self, final_specs: Mapping[int, P]) -> list[str]:
        """Returns a message on the leaves in ``final_specs`` whose annotation has prevailed."""
        mesh = self._user.planner_mesh
        kept = []
        for index, spec in self._specs.items():
            if index in final_specs and is_same_layout(spec, final_specs[index], mesh):
                kept.append(index)
        shards_nothing = not any(list_spec_axes(self._specs[index]) for index in kept)
        # A model with logical names also has a few annotations without any, such as `(None,)`.
        if not kept or (shards_nothing and self._reader.unused_names):
            return []
        paths = [self._paths[index] for index in kept]
        return [f"the sharding annotations of {quoted(paths, 2)} are kept"]

    def describe_unused(self) -> list[str]:
        """Returns a message with a remedy for each kind of unusable annotation that was read."""
        lines = []
        reserved = self._reader.read_names & self._reserved_names
        unknown = self._reader.unused_names.difference(reserved, self._expected_names)
        if unknown and self._user.mesh.size > 1:
            lines.append(
                f"the annotations name {quoted(sorted(unknown), 6)}, but the mesh has no such "
                "axis of several devices, so these specs are inferred; to use them, pass mesh=, "
                "and rules= for logical names"
            )
        lines += self._describe_dropped_names()
        if reserved:
            lines.append(
                f"the annotations name {quoted(sorted(reserved))}, which is ignored because it "
                "holds the workers or the stages; name an axis with the role 'fsdp' or 'model'"
            )
        if self._misfits:
            lines.append(
                "the specs are inferred where an annotation does not fit its array, as in "
                f"{self._misfits[0]}"
            )
        return lines

    def _describe_dropped_names(self) -> list[str]:
        """Returns a message on the annotations that are kept without some of their names."""
        paths = []
        names: set[str] = set()
        for path, dropped in self._reader.dropped_names.items():
            if unexpected := dropped.difference(self._expected_names):
                paths.append(path)
                names |= unexpected
        if not paths:
            return []
        axes = [axis for axis, size in self._user.mesh.shape.items() if size > 1]
        return [
            f"the annotations of {quoted(paths, 2)} name {quoted(sorted(names), 6)}, but the mesh "
            f"has no such axis, so these dims are not sharded; name one of {quoted(axes, 6)}, or "
            "pass rules= for logical names"
        ]


def describe_unused_rule_axes(
    specs: Iterable[P], mesh: Mesh, user: UserMesh | None, options: PlanOptions
) -> list[str]:
    """Returns a message if the weights' specs from ``rules=`` name axes that jdml has left at 1."""
    if isinstance(options.mesh, Mesh):
        return []
    sizes = options.mesh or {}
    deliberate = {axis for axis, size in sizes.items() if size != "auto"}
    deliberate.update(list_own_axes(user, options))
    named = {axis for spec in specs for axis in list_spec_axes(spec)}
    trivial = {axis for axis in named if mesh.shape[axis] == 1}
    unused = sorted(trivial - deliberate)
    # With workers, `mesh` may be that of one worker.
    num_devices = len(options.devices or jax.devices()) if options.plans_mesh else mesh.size
    # One table of rules serves many meshes, so given sizes may well leave out some of its axes.
    is_expected = not options.plans_mesh and trivial != named
    if not unused or num_devices == 1 or is_expected:
        return []
    outcome = "every weight is replicated" if trivial == named else "these dims are not sharded"
    return [
        f"rules= and the annotations shard weights over {quoted(unused, 6)}, but the mesh has no "
        f"such axis of several devices, so {outcome}; to use them, pass mesh= with their sizes"
    ]


def is_same_layout(first: P, second: P, mesh: Mesh) -> bool:
    """Checks whether two specs differ only in trailing Nones and in axes of size 1."""
    ndim = max(len(first), len(second))
    return NamedSharding(mesh, first).is_equivalent_to(NamedSharding(mesh, second), ndim)


def list_own_axes(user: UserMesh | None, options: PlanOptions) -> Sequence[str]:
    """Returns the axes of the user's own ``Mesh``; the user knows which of them have size 1."""
    # To a dict of sizes, the planner adds other axes of size 1.
    if user is None or isinstance(options.mesh, Mapping):
        return ()
    return user.mesh.axis_names


def describe_ignored_annotations(paths: Sequence[str], reason: str) -> str:
    """Returns the message for annotations that would have changed the specs at these paths."""
    return (
        f"the specs are inferred, without the sharding annotations of {quoted(paths, 2)}, "
        f"because {reason}"
    )
