"""Matches the saved state of an Optax chain to that of a chain that has changed since.

A checkpoint names its arrays by path, and a path holds the position in the chain. Putting
``clip_by_global_norm`` before Adam therefore turns ``opt_state/1/0/mu`` into ``opt_state/2/0/mu``,
and a wrapper such as ``apply_if_finite`` into ``opt_state/inner_state/1/0/mu``.

An entry of the new chain is restored from a saved subtree that has exactly the same fields and
shapes. Entries inside a wrapper are matched first, so that only the wrapper's fields remain under
its path.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import jax
import optax

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.leaves import is_below
from jdml.train.saving.worker_layouts import LeafSource

ROOT = "opt_state"


class ChainEntry(NamedTuple):
    """The state of one Optax transformation, excluding the states of transformations it wraps.

    Attributes:
      path: Its path in the training state.
      name: The name of its class.
      fields: The paths of its leaves below ``path``, such as ``"/count"`` and ``"/mu/kernel"``.
      counts_steps: Whether it is a schedule whose count is the run's step number.
      is_jdml: Whether jdml defines its class, as for a distributed training method.
      is_masked: Whether it holds the state of only those weights that a mask selects.
      own_names: The names of its attributes that hold no state of another transformation.
    """

    path: str
    name: str
    fields: frozenset[str]
    counts_steps: bool
    is_jdml: bool
    is_masked: bool
    own_names: frozenset[str]

    @property
    def leaves(self) -> list[str]:
        """The full paths of the entry's leaves."""
        return [self.path + field for field in sorted(self.fields)]


def is_schedule(node: Any) -> bool:
    """Returns whether ``node`` is a schedule's state, in a chain or in ``inject_hyperparams``."""
    # Optax does not export the other two.
    is_other = type(node).__name__ in ("WrappedScheduleState", "WeightDecaySchedule")
    return isinstance(node, optax.ScaleByScheduleState) or is_other


def in_opt_state(path: str) -> bool:
    """Returns whether a path in the training state belongs to the optimizer state."""
    return path.split("/")[0] == ROOT


def match_entries(
    entries: Collection[ChainEntry],
    saved: Collection[str],
    find_source: Callable[[str, str], LeafSource | None],
    methods: Collection[str] = (),
    scalars: Collection[str] = (),
) -> dict[str, LeafSource]:
    """Returns ``{leaf path: saved source}`` for the entries that the checkpoint can restore.

    Args:
      entries: The unmatched entries of the new chain.
      saved: The paths of the unmatched saved leaves.
      find_source: Maps ``(path, saved_path)`` to a source, or to None if the leaves are
        incompatible.
      methods: The paths of the saved states of distributed training methods. Unmatched leaves under
        these do not prevent an enclosing wrapper from matching.
      scalars: The saved leaves that are scalars. A wrapper with arrays, such as ``MultiSteps``,
        also matches if some of these were removed from inside it.
    """
    sources: dict[str, LeafSource] = {}
    available, unmatched = list(saved), [entry for entry in entries if entry.fields]

    def try_match(entry: ChainEntry, path: str) -> dict[str, LeafSource]:
        """Returns sources under the saved ``path`` for all the entry's leaves, or else ``{}``."""
        matches = {entry.path + x: find_source(entry.path + x, path + x) for x in entry.fields}
        # Inner and outer optimizers (as in DiLoCo) may have equal fields, but different units.
        fits = all(matches.values()) and is_outer(path) == is_outer(entry.path)
        return {leaf: x for leaf, x in matches.items() if x and fits}

    # Entries whose paths differ only in chain indices are matched first. This avoids swapping two
    # states with the same fields, such as the momenta of two parameter groups.
    for only_moved, removable in ((True, ()), (False, ()), (False, scalars)):
        for entry in list(unmatched):
            matches = [
                path
                for path in _find_paths_with_fields(entry.fields, available, methods, removable)
                if try_match(entry, path)
            ]
            moved = [path for path in matches if strip_indices(path) == strip_indices(entry.path)]
            candidates = moved if (moved or only_moved) else matches
            if candidates:
                unmatched.remove(entry)
                sources |= try_match(entry, candidates[0])
                taken = {candidates[0] + field for field in entry.fields}
                available = [path for path in available if path not in taken]
    return sources


class MaskChanges(NamedTuple):
    """The entries of a chain whose masks may select other weights than those that were saved.

    Attributes:
      kept: The entries, without the fields of newly selected weights.
      gained: These fields, as separate entries.
      lost: The saved leaves of weights that are no longer selected.
    """

    kept: list[ChainEntry]
    gained: list[ChainEntry]
    lost: list[str]


def compare_masks(entries: Collection[ChainEntry], saved: Collection[str]) -> MaskChanges:
    """Finds the entries that differ from the saved ones only in their weights.

    Any entry may lose weights that are now frozen, but only a masked one may gain some.
    """

    def get_weights(fields: Collection[str]) -> set[str]:
        """Turns "/mu/dense/bias" into "dense/bias", and a field such as "/count" into ""."""
        return {field[1:].partition("/")[2] for field in fields}

    changes = MaskChanges([], [], [])
    for entry in entries:
        trees = [f"{entry.path}/{name}" for name in entry.own_names]
        saved_fields = {x.removeprefix(entry.path) for x in saved if is_below(x, trees)}
        common = entry.fields & saved_fields
        gained = entry.fields - common
        lost = saved_fields - common
        is_reselected = (
            (entry.is_masked or not gained)
            and not entry.is_jdml
            and not any(name.startswith("hyperparams") for name in entry.own_names)
            and entry.fields
            and saved_fields
            and get_weights(gained).isdisjoint(get_weights(saved_fields) | {""})
            and get_weights(lost).isdisjoint(get_weights(entry.fields) | {""})
            and not _find_paths_with_fields(entry.fields, list(saved))
        )
        if not is_reselected:
            changes.kept.append(entry)
            continue
        if common:
            changes.kept.append(entry._replace(fields=common))
        if gained:
            changes.gained.append(entry._replace(fields=gained))
        changes.lost.extend(entry.path + field for field in sorted(lost))
    return changes


def iter_entries(
    path: str,
    node: PyTree,
    param_types: set[type],
    counts_steps: bool = True,
    is_masked: bool = False,
) -> Iterator[ChainEntry]:
    """Yields the entries of the Optax state at ``path``, each wrapper after its contents."""

    def is_inner_state(x: Any) -> bool:
        # Moments mirror the parameter tree, which may contain NamedTuples too.
        return x is not node and is_named_tuple(x) and type(x) not in param_types

    # Inside MultiSteps, a schedule advances only once per accumulated update.
    counts_steps &= not isinstance(node, optax.MultiStepsState)
    is_masked |= isinstance(node, optax.MaskedState)
    fields = set()
    own_names = set(getattr(node, "_fields", ()))
    for key, child in leaves_with_paths(node, is_inner_state):
        field = "" if key == "<root>" else f"/{key}"
        if is_inner_state(child):
            if not isinstance(child, optax.MaskedNode):
                own_names.discard(key.partition("/")[0])
            # An outer optimizer counts communication rounds, not steps.
            yield from iter_entries(
                path + field, child, param_types, counts_steps and not is_outer(key), is_masked
            )
        else:
            fields.add(field)
    counts_steps &= is_schedule(node)
    is_jdml = get_package(node) == "jdml"
    yield ChainEntry(
        path,
        type(node).__name__,
        frozenset(fields),
        counts_steps,
        is_jdml,
        is_masked,
        frozenset(own_names),
    )


def _find_paths_with_fields(
    fields: frozenset[str],
    saved: list[str],
    methods: Collection[str] = (),
    scalars: Collection[str] = (),
) -> list[str]:
    """Returns the paths of the saved subtrees that have exactly these fields, in chain order."""

    def has_fields(prefix: str) -> bool:
        nested_methods = [path for path in methods if path.startswith(f"{prefix}/")]
        found = {x for x in saved if is_below(x, [prefix]) and not is_below(x, nested_methods)}
        expected = {prefix + field for field in fields}
        if not expected.issubset(scalars):
            found -= (found - expected).intersection(scalars)
        return found == expected

    any_field = min(fields)
    candidates = [path.removesuffix(any_field) for path in saved if path.endswith(any_field)]
    return list(filter(has_fields, candidates))


def strip_indices(path: str) -> list[str]:
    """Returns the components of a path without the numeric ones, such as chain indices."""
    return [name for name in path.split("/") if not name.isdecimal()]


def is_outer(path: str) -> bool:
    """Checks whether a path leads into a method's outer optimizer."""
    return any(name.startswith("outer") for name in path.split("/"))


def get_package(node: Any) -> str:
    """Returns the name of the package that defines the class of a state."""
    return type(node).__module__.partition(".")[0]


def is_named_tuple(x: Any) -> bool:
    """Checks for a NamedTuple, the usual class of a transformation's state."""
    return isinstance(x, tuple) and hasattr(x, "_fields")


def find_container_types(tree: PyTree) -> set[type]:
    """Returns the types of all nodes of a tree."""
    types: set[type] = set()

    def visit(node: Any) -> bool:
        types.add(type(node))
        return False

    jax.tree.leaves(tree, is_leaf=visit)
    return types
