"""Converts Flax's sharding annotations to specs, for a mesh that may lack some of their axes."""

import collections
import contextlib
from collections.abc import Container, Sequence
from typing import Any

from flax.linen import logical_to_mesh_axes
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._internals.axes import get_logical_axis_rules
from jdml._typing import PyTree
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.rules import Rules, list_spec_axes
from jdml.sharding.specs import AnnotatedLeaf, align_names, check_not_string, named_leaves
from jdml.sharding.trees.divisibility import fit_spec, get_leaf_shape


class AnnotationReader:
    """Reads the annotations in a tree. ``rules`` take precedence over Flax's logical axis rules.

    Args:
      axis_rules: Flax's logical axis rules; by default those of the current context.

    Attributes:
      leaves: The leaves of the tree.
      read_names: The names in the specs that have been read, after any rules.
      unused_names: The names of the specs that were skipped, as none is an axis of several devices.
      dropped_names: For the path of each other spec, its names that are no mesh axis, if any.
    """

    def __init__(
        self,
        tree: PyTree,
        mesh: Mesh,
        rules: Rules | None = None,
        *,
        axis_rules: Sequence[Any] | None = None,
    ) -> None:
        self.leaves = named_leaves(tree)
        self.read_names: set[str] = set()
        self.unused_names: set[str] = set()
        self.dropped_names: dict[str, set[str]] = {}
        self._mesh = mesh
        self._rules = rules
        self._axis_rules = get_logical_axis_rules() if axis_rules is None else axis_rules
        self._trivial_axes = frozenset(axis for axis, size in mesh.shape.items() if size == 1)
        self._shapes_by_module = collections.defaultdict(list)
        for leaf in self.leaves:
            self._shapes_by_module[leaf.module].append(get_leaf_shape(leaf.value))

    def read_spec(self, leaf: AnnotatedLeaf, path: str) -> P | None:
        """Returns a leaf's spec, or None if it has no annotation that applies to the mesh.

        Raises:
          ValueError: the annotation does not fit the array. The message names ``path``.
        """
        if not leaf.names:
            return None
        axis_rules = (*leaf.axis_rules, *self._axis_rules)
        rules_table = self._rules.table if self._rules else ()
        check_not_string(leaf, path, [*self._mesh.shape, *dict(axis_rules), *dict(rules_table)])
        shape = get_leaf_shape(leaf.value)
        siblings = self._shapes_by_module[leaf.module]
        names = align_names(path, shape, leaf.names, leaf.origin, siblings)
        if self._rules is not None and self._rules.knows_any(names):
            spec = self._rules.spec(names, self._mesh.axis_names)
        else:
            spec = _resolve_logical_names(names, axis_rules)
        named = set(list_spec_axes(spec))
        self.read_names |= named
        unknown = named - set(self._mesh.shape)
        if named and named <= unknown | self._trivial_axes:
            self.unused_names |= named
            return None
        if unknown:
            self.dropped_names[path] = unknown
        spec = remove_spec_axes(spec, self._trivial_axes | unknown)
        axes = list_spec_axes(spec)
        if len(set(axes)) < len(axes):
            raise ValueError(f"{path}: {spec} names an axis twice; give each axis to one dim")
        if P.UNCONSTRAINED in spec:
            raise ValueError(f"{path}: {spec} leaves a dim open; name an axis for it, or None")
        return fit_spec(
            path, shape, spec, self._mesh, how_to_replicate="by annotating it with None"
        )

    def read_result_specs(self, skip: Container[int] = ()) -> dict[int, P]:
        """Returns leaf index → spec for the results of a step, such as a model that it creates."""
        specs = {}
        for index, leaf in enumerate(self.leaves):
            if index in skip:
                continue
            # A statistic of a weight, such as its norm, has the annotation but not the shape.
            with contextlib.suppress(ValueError):
                if (spec := self.read_spec(leaf, leaf.path)) is not None:
                    specs[index] = spec
        return specs


def _resolve_logical_names(names: Sequence[Any], axis_rules: Sequence[Any]) -> P:
    """Applies Flax's logical axis rules; other names are taken for mesh axes."""
    logical = {name for name, _ in axis_rules}
    mapped: Any = logical_to_mesh_axes([x if x in logical else None for x in names], axis_rules)
    return P(*(axis if x in logical else x for x, axis in zip(names, mapped, strict=True)))
