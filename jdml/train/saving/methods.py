"""Matches a state's distributed training methods to those in a checkpoint.

Each method is paired with the saved method of the same name or, if the checkpoint has no
description of it, with a saved state that has its fields. Each field is then restored if the saved
one is compatible, and initialized otherwise. If an optimizer nested in a method has a new state
structure, it is left to :mod:`jdml.train.saving.chain`.

Two changes cannot be detected: a constant in a nested optimizer, such as ``outer=``, and a function
that keeps its name.
"""

from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving import chain, residuals
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.leaves import is_below
from jdml.train.saving.method_records import SavedMethod, read_saved_methods
from jdml.train.saving.record import Json
from jdml.train.saving.worker_layouts import LeafMatcher, LeafSource
from jdml.train.saving.worker_states import WorkerMethod, WorkerState

_Role = tuple[tuple[str, ...], str | None]


class MethodPair(NamedTuple):
    """A method of the state, and the saved method from which it resumes.

    Attributes:
      method: The method.
      current: The same method, in the form that checkpoints store.
      saved: The matching method in the checkpoint, or None if the method is new.
    """

    method: WorkerMethod
    current: SavedMethod
    saved: SavedMethod | None

    @property
    def changed_settings(self) -> dict[str, tuple[Any, Any]]:
        """The saved and the current value of each setting that is known to have changed."""
        before = (self.saved and self.saved.settings) or {}
        now = self.method.description.settings
        return {name: (before[name], x) for name, x in now.items() if before.get(name, x) != x}


def pair_methods(
    metadata: Json, paths: Collection[str], workers: WorkerState | None
) -> tuple[list[MethodPair], list[SavedMethod]]:
    """Returns a pair for each method of a state with these leaves, and the other saved methods."""
    unpaired = read_saved_methods(metadata)
    if workers is None:
        return [], unpaired
    described = [x.path for x in unpaired if x.path]
    method_paths = [x.path for x in workers.methods if x.path]
    # The paths of the current leaves that belong to no method.
    other_leaves = {x for x in paths if not is_below(x, method_paths)}
    # The paths of the saved leaves that belong to no method that the checkpoint describes.
    undescribed = [x for x in metadata["leaves"] if not is_below(x, described)]
    had_local_models = any(x.startswith("params") for x in get_per_worker_paths(metadata))
    same_layout = had_local_models == any(x.startswith("params") for x in workers.types)
    pairs: list[MethodPair] = []
    for method in workers.methods:
        current = method.to_saved()
        same_name = [x for x in unpaired if x.name == current.name]
        # Among the saved methods of this name, prefer the one at the same path.
        if saved := next(
            (x for x in same_name if x.path == current.path), next(iter(same_name), None)
        ):
            unpaired.remove(saved)
        elif current.path is not None:
            # Fall back to matching by fields. If the parameters changed between shared and
            # per-worker, a state at a different path must belong to another method.
            taken = {x.saved.path for x in pairs if x.saved}
            part = current.path.split("/")[0]
            nearby = [x for x in undescribed if is_below(x, [part])]
            candidates = _find_matching_states(method.get_own_state()[1], nearby)
            candidates = [
                x for x in candidates if x not in taken and (same_layout or x == current.path)
            ]
            candidates = [
                x
                for x in candidates
                if not _belongs_to_other_transform(x, undescribed, other_leaves)
            ]
            if candidates:
                path = current.path if current.path in candidates else candidates[0]
                saved = current._replace(path=path, settings=None)
        pairs.append(MethodPair(method, current, saved))
    return pairs, unpaired


def _belongs_to_other_transform(prefix: str, saved: Iterable[str], others: Collection[str]) -> bool:
    """Returns whether all saved leaves under ``prefix`` still exist outside of any method."""
    return all(path in others for path in saved if is_below(path, [prefix]))


def _find_matching_states(state: PyTree, saved: Collection[str]) -> list[str]:
    """Returns the saved subtrees that have the first field of ``state``, and no unknown field."""
    nonempty = [path.split("/")[0] for path, _ in leaves_with_paths(state)]
    fields = getattr(state, "_fields", nonempty)
    if not fields:
        return []
    # Each saved path of the form PREFIX/FIRST_FIELD/... gives a candidate prefix.
    splits = (f"{path}/".partition(f"/{(nonempty or fields)[0]}/") for path in saved)
    prefixes = dict.fromkeys(prefix for prefix, field, _ in splits if field)
    return [prefix for prefix in prefixes if fields_below(prefix, saved) <= set(fields)]


def fields_below(prefix: str | None, paths: Iterable[str]) -> frozenset[str]:
    """Returns the names of the direct children of ``prefix`` that occur in ``paths``."""
    relative = (path.removeprefix(f"{prefix}/") for path in paths if path.startswith(f"{prefix}/"))
    return frozenset(path.split("/")[0] for path in relative)


def match_fields(
    pairs: Iterable[MethodPair],
    saved: Collection[str],
    wanted: Collection[str],
    entries: Collection[chain.ChainEntry],
    matcher: LeafMatcher,
) -> dict[str, LeafSource | None]:
    """Returns the source of each leaf in the methods' states; None means to initialize it.

    Leaves are matched by *role*: their field names within the method, and the parameter that they
    belong to. The result omits the leaves of nested optimizers whose structure has changed, which
    ``chain`` matches.

    Args:
      pairs: The methods, with nested methods before those that contain them.
      saved: The paths of the checkpoint's leaves.
      wanted: The paths of the state's leaves.
      entries: The transformation states of the current Optax chains.
      matcher: Checks whether a saved leaf can restore a current one.
    """
    sources: dict[str, LeafSource | None] = {}
    for method, current, saved_method in pairs:
        if (prefix := current.path) is None:
            continue
        saved_prefix = saved_method.path if saved_method else None
        taken = {source.path for source in sources.values() if source}
        by_role = _group_by_role(method, prefix, (x for x in wanted if x not in sources))
        saved_by_role = _group_by_role(method, saved_prefix, (x for x in saved if x not in taken))
        # The top-level fields with a role that the saved state lacks, or has more or less often.
        changed_fields = set()
        for role in by_role.keys() | saved_by_role.keys():
            counts = len(by_role.get(role, ())), len(saved_by_role.get(role, ()))
            if 0 in counts or (role[1] is not None and counts[0] != counts[1]):
                changed_fields.add(role[0][:1])
        inner = [x.path for x in entries if x.path.startswith(f"{prefix}/")]
        optimizers = [x for x in inner if residuals.FIELD not in x.removeprefix(prefix).split("/")]
        for role, paths in by_role.items():
            same_paths = [f"{saved_prefix}{path.removeprefix(prefix)}" for path in paths]
            chosen = _choose_saved_paths(same_paths, saved_by_role.get(role, []))
            for path, saved_path in zip(paths, chosen, strict=True):
                if role[0][:1] not in changed_fields or not is_below(path, optimizers):
                    sources[path] = matcher.find_source(path, saved_path) if saved_path else None
    return sources


def _choose_saved_paths(same_paths: list[str], candidates: list[str]) -> list[str | None]:
    """Assigns saved leaves of one role by their relative paths, or by order if those have moved."""
    if len(candidates) == len(same_paths) and set(candidates) != set(same_paths):
        return [*candidates]
    return [path if path in candidates else next(iter(candidates), None) for path in same_paths]


def _group_by_role(
    method: WorkerMethod, prefix: str | None, paths: Iterable[str]
) -> dict[_Role, list[str]]:
    """Groups those of ``paths`` that lie in a method's state at ``prefix``.

    A role is ``(field names, name of the corresponding parameter)``. Numeric indices and repeated
    names are ignored, so that a reducer's ``residual/residual/kernel`` matches a codec's
    ``residual/kernel``.
    """
    groups: dict[_Role, list[str]] = {}
    for path in paths:
        if prefix and is_below(path, [prefix]):
            fields, name = method.split_param_name(path[len(prefix) + 1 :])
            role = tuple(dict.fromkeys(chain.strip_indices(fields))), name
            groups.setdefault(role, []).append(path)
    return groups
