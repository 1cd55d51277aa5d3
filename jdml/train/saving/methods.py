"""Matches the current step's distributed training methods to those in a checkpoint.

A *method* is an Optax transformation that communicates between workers, such as DiLoCo. It is
paired with the saved method of the same name or, if the checkpoint has no description of it, with a
saved state that has its fields. Each field is then restored if the saved one is compatible, and
initialized otherwise. If an optimizer nested in a method has a new state structure, it is left to
:mod:`jdml.train.saving.chain`.

Two changes cannot be detected: a constant in a nested optimizer, such as ``outer=``, and a function
that keeps its name.
"""

import collections
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from jdml._typing import PyTree
from jdml.aggregate.description import PlacedMethod
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving import chain, residuals
from jdml.train.saving.inputs import PreparedStep, get_per_worker_paths
from jdml.train.saving.method_records import (
    SavedMethod,
    find_method_state,
    read_saved_methods,
    to_saved_method,
)
from jdml.train.saving.record import Json
from jdml.train.saving.worker_layouts import LeafMatcher, LeafSource, is_below


class MethodPair(NamedTuple):
    """A method of the current step, and the saved method from which it resumes.

    Attributes:
      placed: The method's description and the path of its state.
      current: The same method, in the form that checkpoints store.
      saved: The matching method in the checkpoint, or None if the method is new.
    """

    placed: PlacedMethod
    current: SavedMethod
    saved: SavedMethod | None

    @property
    def changed_settings(self) -> dict[str, tuple[Any, Any]]:
        """The saved and the current value of each setting that is known to have changed."""
        before = (self.saved and self.saved.settings) or {}
        now = self.placed.description.settings
        return {name: (before[name], x) for name, x in now.items() if before.get(name, x) != x}


def pair_methods(metadata: Json, step: PreparedStep) -> tuple[list[MethodPair], list[SavedMethod]]:
    """Returns a pair for each current method, and the saved methods that remain unpaired."""
    opt_state = step.abstract_state.opt_state
    unpaired = read_saved_methods(metadata)
    described = [x.path for x in unpaired if x.path]
    method_paths = [x.path for x in step.methods if x.path]
    # The paths of the current leaves that belong to no method.
    other_leaves = {
        x for x, _ in leaves_with_paths(step.abstract_state) if not is_below(x, method_paths)
    }
    # The paths of the saved optimizer leaves that belong to no method that the checkpoint
    # describes.
    undescribed = [
        x for x in metadata["leaves"] if chain.in_opt_state(x) and not is_below(x, described)
    ]
    had_local_models = any(x.startswith("params") for x in get_per_worker_paths(metadata))
    same_layout = had_local_models == any(
        flag for _, flag in leaves_with_paths(step.per_worker.params)
    )
    pairs: list[MethodPair] = []
    for placed in step.methods:
        current = to_saved_method(placed, opt_state)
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
            candidates = _find_matching_states(
                find_method_state(current.path, opt_state)[1], undescribed
            )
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
        pairs.append(MethodPair(placed, current, saved))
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
    entries: Collection[chain.ChainEntry],
    matcher: LeafMatcher,
) -> dict[str, LeafSource | None]:
    """Returns the source of each leaf in the methods' states; None means to initialize it.

    Leaves are matched by *role*: their field names within the method, and the parameter that they
    belong to. Among saved leaves of the same role, the same relative path wins. The result omits
    the leaves of nested optimizers whose structure has changed, which ``chain`` matches.

    Args:
      pairs: The methods, with nested methods before those that contain them.
      saved: The paths of the checkpoint's leaves.
      entries: The transformation states of the current Optax chain.
      matcher: Checks whether a saved leaf can restore a current one.
    """
    sources: dict[str, LeafSource | None] = {}
    for _, current, saved_method in pairs:
        if (prefix := current.path) is None:
            continue
        leaves = (x for entry in entries for x in entry.leaves if x not in sources)
        roles = {x: _get_role(x, prefix, matcher) for x in leaves if is_below(x, [prefix])}
        saved_prefix = saved_method.path if saved_method else None
        taken = {source.path for source in sources.values() if source}
        saved_by_role = collections.defaultdict(list)
        for path in saved:
            if saved_prefix and is_below(path, [saved_prefix]) and path not in taken:
                saved_by_role[_get_role(path, saved_prefix, matcher)].append(path)
        # The top-level fields with a role that only the saved or only the current state has.
        changed_fields = {names[:1] for names, _ in saved_by_role.keys() ^ set(roles.values())}
        inner = [x.path for x in entries if x.path.startswith(f"{prefix}/")]
        optimizers = [x for x in inner if residuals.FIELD not in x.removeprefix(prefix).split("/")]
        for path, role in roles.items():
            if role[0][:1] in changed_fields and is_below(path, optimizers):
                continue
            candidates = saved_by_role.get(role, [])
            same_path = f"{saved_prefix}{path.removeprefix(prefix)}"
            sources[path] = (
                matcher.find_source(path, same_path if same_path in candidates else candidates[0])
                if candidates
                else None
            )
    return sources


def _get_role(path: str, prefix: str, matcher: LeafMatcher) -> tuple[tuple[str, ...], str | None]:
    """Returns the key by which a leaf of the method at ``prefix`` is matched.

    The key is ``(field names, path of the corresponding parameter)``. Numeric indices and repeated
    names are ignored, so that a reducer's ``residual/residual/kernel`` matches a codec's
    ``residual/kernel``.
    """
    field_path, parameter = matcher.split_param_path(
        path.removeprefix(f"{prefix}/") if path != prefix else ""
    )
    return tuple(dict.fromkeys(chain.strip_indices(field_path))), parameter
