"""Pytree leaf paths such as ``layers/0/kernel``, and the matching of specs to leaves.

The notation is the same for dicts, Flax Linen variables and NNX states.
"""

import sys
from collections.abc import Container, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged
from jdml._typing import PyTree

# Attributes that contain a leaf's array inside a box or an NNX variable; paths leave them out.
_BOXES = (jax.tree_util.GetAttrKey("value"), jax.tree_util.GetAttrKey("raw_value"))


def path_str(path: tuple[Any, ...]) -> str:
    """Formats a key path as ``"layers/attention/query/kernel"``; the root is ``"<root>"``."""
    keys = tuple(entry for entry in path if entry not in _BOXES)
    return jax.tree_util.keystr(keys, simple=True, separator="/") or "<root>"


def leaves_with_paths(tree: PyTree, is_leaf: Any = None) -> list[tuple[str, Any]]:
    """Returns ``(path, leaf)`` of every leaf, in the order of ``jax.tree.leaves``."""
    return [(path_str(p), x) for p, x in jax.tree_util.tree_leaves_with_path(tree, is_leaf=is_leaf)]


def leaves_by_path(tree: PyTree) -> dict[str, Any]:
    """Returns ``{path: leaf}``, in the order of ``jax.tree.leaves``."""
    return dict(leaves_with_paths(tree))


def as_pytree(tree: PyTree) -> PyTree:
    """Returns ``nnx.state(tree)`` if the tree contains NNX objects, or else the tree unchanged."""
    if not holds_modules(tree):
        return tree
    from flax import nnx

    return nnx.state(tree, graph=True)


def holds_modules(tree: PyTree) -> bool:
    """Checks whether the tree contains an NNX module, optimizer, metric or ``Rngs``."""
    # Codecs and methods must work where NNX cannot be imported. Without it, no module exists.
    if (nnx := sys.modules.get("flax.nnx")) is None:
        return False
    if isinstance(tree, (nnx.Pytree, nnx.State)):  # a state contains only variables
        return isinstance(tree, nnx.Pytree)
    nodes = jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, nnx.Pytree))
    return any(isinstance(node, nnx.Pytree) for node in nodes)


def broadcast_specs(specs: PyTree, tree: PyTree, what: str = "specs") -> list[Any]:
    """Returns one spec per leaf of the tree, in the order of its leaves.

    Args:
      specs: the tree's structure, or a prefix of it, where one spec (or None) applies to a whole
        subtree; or the tree's leaf paths in other containers, such as a plain dict for an NNX
        state.
      tree: arrays, abstract arrays or shardings.
      what: the name of the specs in messages.

    Raises:
      ValueError: the leaves differ; the message names the first of them.
    """
    specs, flat = as_pytree(specs), []

    def broadcast(spec: Any, subtree: PyTree) -> None:
        flat.extend([spec] * len(jax.tree.leaves(subtree)))

    try:
        jax.tree.map(broadcast, specs, tree, is_leaf=_is_spec)
    except ValueError:
        spec_by_path = dict(leaves_with_paths(specs, is_leaf=_is_spec))
        paths = [path for path, _ in leaves_with_paths(tree)]
        if set(spec_by_path) != set(paths):
            raise ValueError(
                f"{what} must have the structure of the tree, or be a prefix of it. Only in "
                f"{what}: {abridged(sorted(set(spec_by_path) - set(paths)), 4) or '-'}; "
                f"only in the tree: {abridged(sorted(set(paths) - set(spec_by_path)), 4) or '-'}"
            ) from None
        # The containers differ but the leaves agree, as for a dict and a State, with or without
        # boxes.
        return [spec_by_path[path] for path in paths]
    return flat


def leaves_with_specs(tree: PyTree, specs: PyTree) -> list[tuple[str, Any, Any]]:
    """Returns ``(path, leaf, spec)`` for every leaf; see :func:`broadcast_specs` for ``specs``."""
    pairs = zip(leaves_with_paths(tree), broadcast_specs(specs, tree), strict=True)
    return [(path, leaf, spec) for (path, leaf), spec in pairs]


def drop_paths(leaves: Mapping[str, Any], paths: Container[str]) -> dict[str, Any]:
    """Returns the leaves except those with these paths."""
    return {path: leaf for path, leaf in leaves.items() if path not in paths}


def replace_leaves(tree: PyTree, named: Mapping[str, Any]) -> PyTree:
    """Returns the tree with new leaves at the given paths."""
    return jax.tree.map_with_path(lambda path, x: named.get(path_str(path), x), tree)


def find_aliases(path: str, shared: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """Returns a weight's other paths; each group in ``shared`` has the paths of one object."""
    aliases: list[str] = []
    for group in shared:
        if f"{path}/".startswith(f"{group[0]}/"):
            # An alias may lie inside another tied module. Each tie counts once, which ends a cycle.
            other_groups = [x for x in shared if x is not group]
            for prefix in group[1:]:
                alias = prefix + path.removeprefix(group[0])
                aliases += [alias, *find_aliases(alias, other_groups)]
    return tuple(dict.fromkeys(aliases))


def _is_spec(x: Any) -> bool:
    return x is None or isinstance(x, P)


def is_rng_state(x: Any) -> bool:
    """Checks for the key or the counter of a random stream of NNX."""
    from flax import nnx

    return isinstance(x, nnx.RngState)
