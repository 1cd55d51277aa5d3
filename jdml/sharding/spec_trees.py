"""Edits, saves and loads pytrees of specs, and extends parameter specs to a full train state."""

import collections
import difflib
import json
import os
import re
from collections.abc import Mapping
from typing import Any

import jax
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.runtime.storage import as_path, replace_text
from jdml.sharding.divisibility import get_leaf_shape
from jdml.sharding.optimizer import specs_like
from jdml.sharding.paths import as_pytree, broadcast_specs, leaves_with_paths, path_str

FORMAT = "jdml.specs.1"


def replace_specs(specs: PyTree, changes: Mapping[str, P]) -> PyTree:
    """Replaces specs by path, as in ``replace_specs(specs, {"head/kernel": P()})``.

    Args:
      specs: A tree of ``PartitionSpec``.
      changes: Regular expression → spec. It is searched for in each path; the first match wins.

    Raises:
      ValueError: an expression changes no spec; the message offers the nearest paths.
    """
    by_path = dict(leaves_with_paths(specs))
    remaining = list(by_path)
    for pattern, spec in changes.items():
        if not isinstance(spec, P):
            raise ValueError(f"replace_specs: {pattern!r} maps to {spec!r}; expected a jax.P(...)")
        matched = [path for path in remaining if re.search(pattern, path)]
        if not matched:
            nearest = difflib.get_close_matches(pattern, by_path, cutoff=0)
            raise ValueError(
                f"replace_specs: {pattern!r} matches no further path; the nearest are "
                f"{', '.join(nearest)}"
            )
        by_path |= dict.fromkeys(matched, spec)
        remaining = [path for path in remaining if path not in matched]
    return jax.tree.unflatten(jax.tree.structure(specs), by_path.values())


def save_specs(specs: PyTree, file: str | os.PathLike[str]) -> None:
    """Writes a tree of specs as JSON, with one line for each path, which you may edit."""
    lines = [
        f"{json.dumps(path)}: {json.dumps([*spec])}" for path, spec in leaves_with_paths(specs)
    ]
    body = ",\n  ".join(lines)
    replace_text(file, f'{{"format": "{FORMAT}", "specs": {{\n  {body}\n}}}}\n')


def load_specs(file: str | os.PathLike[str], params: PyTree) -> PyTree:
    """Reads what :func:`save_specs` wrote, with the structure of ``params``; shapes suffice.

    Raises:
      ValueError: the file has a different format, or its paths do not match ``params``.
    """
    try:
        stored = json.loads(as_path(file).read_text(encoding="utf-8"))
        if stored["format"] != FORMAT:
            raise ValueError(f"its format is {stored['format']!r}")
        by_path = {path: _parse_spec(entries) for path, entries in stored["specs"].items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"load_specs: {file} is not a file of the format {FORMAT} ({error}); "
            "save_specs writes one"
        ) from None
    params = as_pytree(params)
    return jax.tree.unflatten(
        jax.tree.structure(params), broadcast_specs(by_path, params, what=str(file))
    )


def extend_specs_to_state(state: PyTree, param_specs: PyTree) -> PyTree:
    """Returns specs for a state that holds parameters, and possibly optimizer state or an average.

    A leaf is sharded like the parameter whose path is a suffix of the leaf's path. ``state`` may
    also hold one train state per top-level entry of the specs, as for the two models of a GAN. In a
    flat list, such as the variables of a Keras optimizer, paths carry no information, so entries
    are matched to parameters by shape. All other leaves are replicated.

    Raises:
      ValueError: the tree lacks a parameter.
    """
    if isinstance(param_specs, P):
        return jax.tree.map(lambda _: param_specs, state)
    leaves, specs = dict(leaves_with_paths(state)), dict(leaves_with_paths(param_specs))
    leaf_specs = _specs_by_path(leaves, specs)
    if leaf_specs is None:
        missing = next(path for path in specs if path not in _find_parameters(leaves, specs))
        raise ValueError(
            f"the specs have {missing}, but no path in the state ends in that; pass the specs "
            "of this model's parameters"
        )
    return jax.tree_util.tree_map_with_path(lambda path, _: leaf_specs[path_str(path)], state)


def _specs_by_path(leaves: dict[str, Any], specs: dict[str, P]) -> dict[str, P] | None:
    """Returns path → spec for all leaves, or None if a parameter is missing from them."""
    params = _find_parameters(leaves, specs)
    if len(params) < len(specs):
        return _match_specs_per_model(leaves, specs)
    leaf_specs = specs_like(leaves, params, specs)
    # A list entry (its path ends in a number) takes the spec of the first parameter of its shape,
    # unless its path already ends in the path of a parameter with that shape.
    by_shape = {get_leaf_shape(params[path]): specs[path] for path in reversed(specs)}
    for path, leaf in leaves.items():
        if path.rpartition("/")[2].isdigit() and get_leaf_shape(leaf) in by_shape:
            named = (params[suffix] for _, suffix in _list_path_splits(path) if suffix in params)
            if get_leaf_shape(leaf) not in map(get_leaf_shape, named):
                leaf_specs[path] = by_shape[get_leaf_shape(leaf)]
    return leaf_specs


def _find_parameters(leaves: dict[str, Any], specs: dict[str, P]) -> dict[str, Any]:
    """Finds the parameters among a state's leaves, and returns them keyed by their spec paths."""
    # Maps each path prefix to the leaves below it, keyed by the rest of their paths.
    subtrees: dict[str, dict[str, Any]] = collections.defaultdict(dict)
    for path, leaf in leaves.items():
        for prefix, suffix in _list_path_splits(path):
            subtrees[prefix][suffix] = leaf

    def score(prefix: str) -> tuple[int, ...]:
        """Scores how likely the subtree at ``prefix`` holds the parameters.

        Optimizer moments score lower: they may lack a dim, are nested deeper, and have other leaves
        next to them.
        """
        subtree = subtrees[prefix]
        fitting = [
            x for x in subtree if x in specs and len(get_leaf_shape(subtree[x])) >= len(specs[x])
        ]
        return len(fitting), -prefix.count("/"), -len(subtree)

    params: dict[str, Any] = {}
    # Better subtrees come later, and overwrite the entries of worse ones.
    for prefix in sorted(subtrees, key=score):
        params |= {path: leaf for path, leaf in subtrees[prefix].items() if path in specs}
    return params


def _match_specs_per_model(leaves: dict[str, Any], specs: dict[str, P]) -> dict[str, P] | None:
    """Matches specs to a tree of several train states, as ``critic/w`` to ``critic/params/w``.

    The first component of each spec path names a state. Returns None if there is no match.
    """
    if not all("/" in path for path in specs):
        return None
    models: dict[str, dict[str, P]] = collections.defaultdict(dict)
    for path, spec in specs.items():
        name, rest = path.split("/", 1)
        models[name][rest] = spec
    prefixes = dict.fromkeys(prefix for path in leaves for prefix, _ in _list_path_splits(path))
    parents = [x for x in prefixes if all(f"{x}{name}/" in prefixes for name in models)]
    if not parents:
        return None
    parent = min(parents, key=lambda prefix: prefix.count("/"))
    leaf_specs = dict.fromkeys(leaves, P())
    for name, model_specs in models.items():
        model_leaves = {
            path: x for path, x in leaves.items() if path.startswith(f"{parent}{name}/")
        }
        if (matched := _specs_by_path(model_leaves, model_specs)) is None:
            return None
        leaf_specs |= matched
    return leaf_specs


def _list_path_splits(path: str) -> list[tuple[str, str]]:
    """Returns all ``(prefix, suffix)`` splits: ``("", "a/b")`` and ``("a/", "b")`` for ``a/b``."""
    starts = [0, *(i + 1 for i, character in enumerate(path) if character == "/")]
    return [(path[:start], path[start:]) for start in starts]


def _parse_spec(entries: list[str | list[str] | None]) -> P:
    if not isinstance(entries, list) or not all(
        isinstance(x, str) for x in jax.tree.leaves(entries)
    ):
        raise ValueError(f"{entries!r} is not a list of axes")
    return P(*(tuple(entry) if isinstance(entry, list) else entry for entry in entries))
