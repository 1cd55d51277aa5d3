"""Extends the specs of parameters to a train state, with its optimizer state and averages.

Specs have paths but no shapes, so the match has two steps:

1. Find the parameters in the state, by their paths. If the specs are a tuple or a dict of several
   *networks*, such as the generator and the critic of a GAN, each is searched for separately.
2. Match the remaining leaves, by path and shape, to a subtree of the parameters. This finds the
   *copies* of a single network: a moving average, a target network, or an optimizer's moments.

For the specs ``({"up": a}, {"down": b})``, step 1 gives ``a`` to ``generator/params/up`` and ``b``
to ``critic/params/down``, and step 2 gives ``a`` to ``average/up``.
"""

import collections
import functools
import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.paths import as_pytree, leaves_with_paths, leaves_with_specs
from jdml.sharding.trees.divisibility import get_leaf_shape
from jdml.sharding.trees.optimizer import specs_like

_MIN_REPORTED_SIZE = 2**16
"""An ambiguous array with fewer elements is replicated without a warning."""

_COPY_WORDS = frozenset({"average", "avg", "ema", "opt", "optimizer", "target", "teacher"})
"""Words in a path that suggest a copy of a network. They only break ties."""


class _StateMatch(NamedTuple):
    """The specs of the matched leaves, and the parameters among them, both by path in the state."""

    specs: dict[str, P]
    params: dict[str, Any]


def extend_specs_to_state(state: PyTree, param_specs: PyTree) -> PyTree:
    """Returns specs for a state that holds parameters, and possibly optimizer state or an average.

    A leaf is sharded like the parameter whose path is a suffix of the leaf's path. ``state`` may
    also hold one network per top-level entry of the specs, and copies of single networks. In a flat
    list, such as the variables of a Keras optimizer, paths carry no information, so entries are
    matched to parameters by shape. All other leaves are replicated.

    Raises:
      ValueError: the tree lacks a parameter, or its networks cannot be told apart.

    Warns:
      PerformanceWarning: a large array stays replicated, because it matches parameters whose
        specs differ.
    """
    if isinstance(param_specs, P):
        return jax.tree.map(lambda _: param_specs, state)
    paths = [path for path, _ in leaves_with_paths(state)]
    return _make_spec_tree(state, paths, _match_state(state, param_specs, paths))


def extend_specs_to_arguments(
    tree: PyTree, paths: Sequence[str], arguments: Mapping[str, Any], param_specs: PyTree
) -> PyTree:
    """Like :func:`extend_specs_to_state`, for some arguments of a step, which may lack a network.

    Args:
      tree: A pytree with the leaves of some arguments.
      paths: The key in ``arguments`` of each of these leaves.
      arguments: The leaves of all weights and state, by their paths, in the order of the call.
      param_specs: The specs of the parameters.
    """
    leaves, specs = dict(leaves_with_paths(tree)), dict(leaves_with_paths(param_specs))
    if isinstance(param_specs, P) or len(_find_parameters(leaves, specs)) == len(specs):
        return extend_specs_to_state(tree, param_specs)
    matched = _match_state(collections.OrderedDict(arguments), param_specs, paths)
    if matched.keys().isdisjoint(paths):
        raise _make_missing_error(leaves, specs)
    return _make_spec_tree(tree, paths, matched)


def extend_specs_to_copies(tree: PyTree, params: PyTree, param_specs: PyTree) -> PyTree:
    """Returns specs for a tree beside the parameters, which may copy all or some of them."""
    tree, params = as_pytree(tree), as_pytree(params)
    leaves = dict(leaves_with_paths(tree))
    mirrored = specs_like(leaves, params, param_specs, unmatched=None)
    matched = {path: spec for path, spec in mirrored.items() if spec is not None}
    specs = {path: spec for path, _, spec in leaves_with_specs(params, param_specs)}
    originals = _StateMatch(specs, dict(leaves_with_paths(params)))
    copies = _match_copies({x: leaves[x] for x in leaves if x not in matched}, originals)
    return _make_spec_tree(tree, [path for path, _ in leaves_with_paths(tree)], matched | copies)


def _make_spec_tree(tree: PyTree, paths: Sequence[str], matched: Mapping[str, P]) -> PyTree:
    return jax.tree.unflatten(jax.tree.structure(tree), [matched.get(x, P()) for x in paths])


def _match_state(state: PyTree, param_specs: PyTree, paths: Sequence[str]) -> dict[str, P]:
    """Returns path → spec for the leaves that match; copies are only sought among ``paths``."""
    leaves, specs = dict(leaves_with_paths(state)), dict(leaves_with_paths(param_specs))
    # JAX sorts the keys of a dict, so their order is not the user's.
    is_ordered = isinstance(state, collections.OrderedDict) or not isinstance(state, Mapping)
    match = _match_parameters(leaves, specs, is_ordered)
    if match is None:
        raise _make_missing_error(leaves, specs)
    others = {x: leaves[x] for x in paths if x not in match.specs and get_leaf_shape(leaves[x])}
    return match.specs | _match_copies(others, match)


def _make_missing_error(leaves: dict[str, Any], specs: dict[str, P]) -> ValueError:
    found = _find_parameters(leaves, specs)
    missing = next(path for path in specs if path not in found)
    return ValueError(
        f"the specs have {missing}, but no path in the state ends in that; pass the specs of this "
        "model's parameters"
    )


def _match_parameters(
    leaves: dict[str, Any], specs: dict[str, P], is_ordered: bool = False
) -> _StateMatch | None:
    """Matches the leaves whose paths end in a parameter's; None if a parameter is missing."""
    locations = _find_parameters(leaves, specs)
    if len(locations) < len(specs):
        return _match_networks(leaves, specs, is_ordered)
    params = {path: leaves[location] for path, location in locations.items()}
    leaf_specs = specs_like(leaves, params, specs, unmatched=None)
    # A list entry (its path ends in a number) takes the spec of the first parameter of its shape,
    # unless its path already ends in the path of a parameter with that shape.
    by_shape = {get_leaf_shape(params[path]): specs[path] for path in reversed(specs)}
    for path, leaf in leaves.items():
        if path.rpartition("/")[2].isdigit() and get_leaf_shape(leaf) in by_shape:
            named = (params[suffix] for _, suffix in _list_path_splits(path) if suffix in params)
            if get_leaf_shape(leaf) not in map(get_leaf_shape, named):
                leaf_specs[path] = by_shape[get_leaf_shape(leaf)]
    return _StateMatch(
        {path: spec for path, spec in leaf_specs.items() if spec is not None},
        {location: leaves[location] for location in locations.values()},
    )


def _find_parameters(leaves: dict[str, Any], specs: dict[str, P]) -> dict[str, str]:
    """Maps the path of each spec to the path of its parameter in the state, if there is one."""
    subtrees = _group_by_prefix(leaves)

    def score(prefix: str) -> tuple[int, ...]:
        """Scores how likely the subtree at ``prefix`` holds the parameters.

        Optimizer moments score lower: they may lack a dim, are nested deeper, and have other leaves
        next to them.
        """
        return _count_fitting(subtrees[prefix], specs), -prefix.count("/"), -len(subtrees[prefix])

    locations: dict[str, str] = {}
    # Better subtrees come later, and overwrite the entries of worse ones.
    for prefix in sorted(subtrees, key=score):
        locations |= {path: prefix + path for path in subtrees[prefix] if path in specs}
    return locations


def _count_fitting(subtree: dict[str, Any], specs: dict[str, P]) -> int:
    """Counts the leaves that have a spec, and enough dims for it."""
    return sum(x in specs and len(get_leaf_shape(subtree[x])) >= len(specs[x]) for x in subtree)


def _match_networks(
    leaves: dict[str, Any], specs: dict[str, P], is_ordered: bool
) -> _StateMatch | None:
    """Matches each top-level entry of the specs separately, as ``critic/w`` to ``critic/params/w``.

    Returns None if a network is missing.
    """
    if not all("/" in path for path in specs):
        return None
    networks: dict[str, dict[str, P]] = collections.defaultdict(dict)
    for path, spec in specs.items():
        name, rest = path.split("/", 1)
        networks[name][rest] = spec
    subtrees = _group_by_prefix(leaves)

    def match_below(prefixes: Mapping[str, str]) -> _StateMatch | None:
        merged = _StateMatch({}, {})
        for name, prefix in prefixes.items():
            below = {prefix + path: x for path, x in subtrees[prefix].items()}
            if (match := _match_parameters(below, networks[name])) is None:
                return None
            merged.specs.update(match.specs)
            merged.params.update(match.params)
        return merged

    # Prefer a container with the same keys as the specs.
    if parents := [x for x in subtrees if all(f"{x}{name}/" in subtrees for name in networks)]:
        parent = min(parents, key=lambda prefix: prefix.count("/"))
        if match := match_below({name: f"{parent}{name}/" for name in networks}):
            return match
    prefixes = _locate_networks(subtrees, networks, is_ordered) if len(networks) > 1 else None
    return match_below(prefixes) if prefixes else None


def _locate_networks(
    subtrees: dict[str, dict[str, Any]], networks: dict[str, dict[str, P]], is_ordered: bool
) -> dict[str, str] | None:
    """Returns a separate path prefix for each network, or None if a network is missing.

    Networks with the same paths are told apart by their names. For a tuple of specs, they are taken
    from the state's top-level entries in order, if ``is_ordered``.
    """
    candidates = {name: _list_candidates(subtrees, name, x) for name, x in networks.items()}
    located: dict[str, str] = {}
    for name, prefixes in candidates.items():
        free = [x for x in prefixes if not x.startswith(tuple(located.values()))]
        rivals = [x for x in networks if x != name and set(prefixes) & set(candidates[x])]
        if not free or (rivals and not name.isdigit()):
            return None
        entries = {x: x[: x.find("/") + 1] for x in prefixes}
        # A network gets a whole top-level entry, such as a train state, unless it has to share it.
        others = (x for other in networks.keys() - {name, *rivals} for x in candidates[other])
        is_shared = any(x.startswith(entries[free[0]]) for x in others)
        if is_ordered and not is_shared and len(set(entries.values())) > len(rivals):
            first = min(free, key=lambda x: (_is_named_as_copy(x), list(subtrees).index(x)))
            located[name] = entries[first]
        elif all(networks[x] == networks[name] for x in rivals):
            located[name] = free[0]
        else:
            raise ValueError(
                f"entries {name} and {rivals[0]} of the specs have the same paths, so either could "
                f"belong to {free[0].rstrip('/')}; pass the specs as a dict whose keys are the "
                "names of the networks in the state"
            )
    return located


def _list_candidates(
    subtrees: dict[str, dict[str, Any]], name: str, specs: dict[str, P]
) -> list[str]:
    """Returns the prefixes of the subtrees that fit a network best, with likely copies last."""

    def count_differences(prefix: str) -> tuple[int, ...]:
        subtree = subtrees[prefix]
        ranks = sum(0 < len(x) < len(get_leaf_shape(subtree[path])) for path, x in specs.items())
        return len(_get_words(name) - _get_words(prefix)), len(subtree) - len(specs), ranks

    fitting = (x for x, subtree in subtrees.items() if _count_fitting(subtree, specs) == len(specs))
    best = _list_minima({prefix: count_differences(prefix) for prefix in fitting})
    return sorted(best, key=lambda prefix: (_is_named_as_copy(prefix), prefix.count("/")))


def _match_copies(leaves: dict[str, Any], match: _StateMatch) -> dict[str, P]:
    """Returns the specs of the leaves that copy a subtree of the parameters."""
    copies, originals = _group_by_prefix(leaves), _group_by_prefix(match.params)
    prefixes_by_suffix = collections.defaultdict(list)
    for path in match.params:
        for prefix, suffix in _list_path_splits(path):
            prefixes_by_suffix[suffix].append(prefix)

    @functools.cache
    def count_differences(copy: str, original: str) -> tuple[int, int] | None:
        """Compares two subtrees by their paths and then their names; None if a shape differs."""
        a, b = copies[copy], originals[original]
        if any(get_leaf_shape(a[x]) != get_leaf_shape(b[x]) for x in a.keys() & b.keys()):
            return None
        return len(a.keys() ^ b.keys()), -len(_get_words(copy) & _get_words(original))

    def find_originals(path: str) -> list[str]:
        for prefix, suffix in _list_path_splits(path):  # The longest suffix comes first.
            scores = {x + suffix: count_differences(prefix, x) for x in prefixes_by_suffix[suffix]}
            if best := _list_minima({x: n for x, n in scores.items() if n is not None}):
                return best
        return []

    specs, ambiguous = {}, {}
    for path, leaf in leaves.items():
        if found := find_originals(path):
            is_unique = len({match.specs[x] for x in found}) == 1
            specs[path] = match.specs[found[0]] if is_unique else P()
            if not is_unique and math.prod(get_leaf_shape(leaf)) >= _MIN_REPORTED_SIZE:
                ambiguous[path] = found
    if ambiguous:
        _warn_of_ambiguous_copies(ambiguous)
    return specs


def _warn_of_ambiguous_copies(originals_by_path: Mapping[str, Collection[str]]) -> None:
    path, originals = next(iter(originals_by_path.items()))
    warn_once_per_job(
        f"Every device holds all of {abridged(list(originals_by_path), 3)}, because {path} matches "
        f"several parameters whose specs differ: {abridged(list(originals), 3)}. Name a copy after "
        "its network, as in 'critic' and 'target_critic', or give it its own entry in the specs.",
        PerformanceWarning,
    )


def _list_minima(scores: Mapping[str, tuple[int, ...]]) -> list[str]:
    lowest = min(scores.values(), default=None)
    return [key for key, score in scores.items() if score == lowest]


def _get_words(path: str) -> set[str]:
    """Returns the words in a path, such as ``target`` and ``q1``; list indices do not count."""
    return set(re.findall(r"[a-z]+(?:_?\d+)?", path.lower()))


def _is_named_as_copy(path: str) -> bool:
    return not _COPY_WORDS.isdisjoint(_get_words(path))


def _group_by_prefix(leaves: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Maps each path prefix to the leaves below it, keyed by the rest of their paths."""
    subtrees: dict[str, dict[str, Any]] = collections.defaultdict(dict)
    for path, leaf in leaves.items():
        for prefix, suffix in _list_path_splits(path):
            subtrees[prefix][suffix] = leaf
    return dict(subtrees)


def _list_path_splits(path: str) -> list[tuple[str, str]]:
    """Returns all ``(prefix, suffix)`` splits: ``("", "a/b")`` and ``("a/", "b")`` for ``a/b``."""
    starts = [0, *(i + 1 for i, character in enumerate(path) if character == "/")]
    return [(path[:start], path[start:]) for start in starts]
