"""Matches the described methods of a step to those of a checkpoint, field by field.

A method goes on from the saved one with its name. Each field of its state takes what the saved
field can fill, and starts from its initial value otherwise. An optimizer inside a method, whose
state has changed its form, is left to :mod:`jdml.train.saving.chain`.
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
    """A method of the step, and the checkpoint's method from which it goes on.

    Attributes:
      placed: The method.
      given: The same in the form of a record.
      saved: None if the method is new.
    """

    placed: PlacedMethod
    current: SavedMethod
    saved: SavedMethod | None

    @property
    def changed_settings(self) -> dict[str, tuple[Any, Any]]:
        """The former and the present value of each setting that is known to have changed."""
        before = (self.saved and self.saved.settings) or {}
        now = self.placed.description.settings
        return {name: (before[name], x) for name, x in now.items() if before.get(name, x) != x}


def pair_methods(metadata: Json, step: PreparedStep) -> tuple[list[MethodPair], list[SavedMethod]]:
    """The step's methods with their predecessors, and the saved methods that have no successor."""
    opt_state, left = step.abstract_state.opt_state, read_saved_methods(metadata)
    described, tops = ([x.path for x in xs if x.path] for xs in (left, step.methods))
    others = {x for x, _ in leaves_with_paths(step.abstract_state) if not is_below(x, tops)}
    unknown = [
        x for x in metadata["leaves"] if chain.in_opt_state(x) and not is_below(x, described)
    ]
    had_own_models = any(x.startswith("params") for x in get_per_worker_paths(metadata))
    is_alike = had_own_models == any(flag for _, flag in leaves_with_paths(step.per_worker.params))
    pairs: list[MethodPair] = []
    for placed in step.methods:
        given = to_saved_method(placed, opt_state)
        named = [x for x in left if x.name == given.name]
        if saved := next((x for x in named if x.path == given.path), next(iter(named), None)):
            left.remove(saved)
        elif given.path is not None:
            # With other models than the checkpoint's, a state elsewhere is that of another method.
            taken = {x.saved.path for x in pairs if x.saved}
            found = _find_matching_states(find_method_state(given.path, opt_state)[1], unknown)
            found = [x for x in found if x not in taken and (is_alike or x == given.path)]
            found = [x for x in found if not _belongs_to_other_transform(x, unknown, others)]
            if found:
                path = given.path if given.path in found else found[0]
                saved = given._replace(path=path, settings=None)
        pairs.append(MethodPair(placed, given, saved))
    return pairs, left


def _belongs_to_other_transform(prefix: str, saved: Iterable[str], others: Collection[str]) -> bool:
    """Whether a transformation without a description has all saved leaves below this path."""
    return all(path in others for path in saved if is_below(path, [prefix]))


def _find_matching_states(state: PyTree, saved: Collection[str]) -> list[str]:
    """The saved paths that have the first field of this state, and no field that it lacks."""
    filled = [path.split("/")[0] for path, _ in leaves_with_paths(state)]
    known = getattr(state, "_fields", filled)
    if not known:
        return []
    tops = (f"{path}/".partition(f"/{(filled or known)[0]}/") for path in saved)
    found = dict.fromkeys(top for top, field, _ in tops if field)
    return [top for top in found if fields_below(top, saved) <= set(known)]


def fields_below(prefix: str | None, paths: Iterable[str]) -> frozenset[str]:
    """The fields of the state at ``top`` in which some of these paths lie."""
    below = (path.removeprefix(f"{prefix}/") for path in paths if path.startswith(f"{prefix}/"))
    return frozenset(path.split("/")[0] for path in below)


def match_fields(
    pairs: Iterable[MethodPair],
    saved: Collection[str],
    entries: Collection[chain.ChainEntry],
    matcher: LeafMatcher,
) -> dict[str, LeafSource | None]:
    """The source of each leaf that is decided with its method; None if it starts anew.

    Args:
      pairs: The methods, each after those inside it.
      saved: The paths of the checkpoint's leaves.
      parts: The parts of the step's chain.
      divisions: Compares two leaves.
    """
    sources: dict[str, LeafSource | None] = {}
    for _, given, former in pairs:
        if (top := given.path) is None:
            continue
        leaves = (x for part in entries for x in part.leaves if x not in sources)
        roles = {x: _get_role(x, top, matcher) for x in leaves if is_below(x, [top])}
        saved_top = former.path if former else None
        taken = {source.path for source in sources.values() if source}
        by_role = collections.defaultdict(list)
        for path in saved:
            if saved_top and is_below(path, [saved_top]) and path not in taken:
                by_role[_get_role(path, saved_top, matcher)].append(path)
        changed = {names[:1] for names, _ in by_role.keys() ^ set(roles.values())}
        inner = [x.path for x in entries if x.path.startswith(f"{top}/")]
        optimizers = [x for x in inner if residuals.FIELD not in x.removeprefix(top).split("/")]
        for path, role in roles.items():
            if role[0][:1] in changed and is_below(path, optimizers):
                continue
            found, same = by_role.get(role, []), f"{saved_top}{path.removeprefix(top)}"
            sources[path] = (
                matcher.find_source(path, same if same in found else found[0]) if found else None
            )
    return sources


def _get_role(path: str, prefix: str, matcher: LeafMatcher) -> tuple[tuple[str, ...], str | None]:
    """What a leaf of the method at ``top`` holds: the names above its parameter, and that.

    Positions are left out, such as that of a fragment, and so are repeated names. The
    ``residual/residual/kernel`` of a reducer thus fills the ``residual/kernel`` of a codec.
    """
    above, parameter = matcher.split_param_path(
        path.removeprefix(f"{prefix}/") if path != prefix else ""
    )
    return tuple(dict.fromkeys(chain.strip_indices(above))), parameter
