"""The names under which a model's arrays are exported and loaded, such as ``layers/0/kernel``."""

import collections
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx

from jdml._typing import PyTree
from jdml.sharding.paths import path_str

_VALUE_KEY = jax.tree_util.GetAttrKey("value")


class NamedLeaf(NamedTuple):
    """An array of a model.

    Attributes:
      keys: The keys that lead to it, which may have slashes of their own.
      aliases: Its other names, if it is tied.
      path: Its path in a checkpoint, below ``params`` or the model's state.
      is_param: Whether it is a parameter.
      is_random: Whether it is a random key, or the counter of a stream of keys.
    """

    keys: tuple[str, ...]
    aliases: tuple[str, ...]
    path: str
    is_param: bool
    is_random: bool

    @property
    def name(self) -> str:
        """Its name in a file."""
        return _join_keys(self.keys)

    @property
    def names(self) -> tuple[str, ...]:
        """Its name and its aliases."""
        return self.name, *self.aliases


def name_leaves(
    caller: str, params: PyTree, state: PyTree, shared: Sequence[Sequence[str]]
) -> list[NamedLeaf]:
    """Names the arrays of ``jax.tree.leaves((params, state))``; ``shared`` lists the tied paths.

    Raises:
      ValueError: two arrays have one name.
    """
    leaves = []
    for tree, is_param in ((params, True), (state, False)):
        nodes = jax.tree.leaves(tree, is_leaf=_is_rng_state)
        for (path, x), node in zip(jax.tree.leaves_with_path(tree), nodes, strict=True):
            # Only the last ``value`` is that of a variable or a box.
            own = path[:-1] if len(path) > 1 and path[-1] == _VALUE_KEY else path
            keys = tuple(jax.tree_util.keystr((key,), simple=True) for key in own)
            is_random = _is_rng_state(node) or jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
            aliases = _find_aliases(_join_keys(keys), shared)
            leaves.append(NamedLeaf(keys, aliases, path_str(path), is_param, is_random))
    [(name, count)] = collections.Counter(leaf.name for leaf in leaves).most_common(1)
    if count > 1:
        raise ValueError(f"{caller}: {count} arrays of the model are named {name!r}; rename one.")
    return leaves


def _join_keys(keys: Sequence[str]) -> str:
    return "/".join(keys) or "weights"


def _is_rng_state(x: Any) -> bool:
    return isinstance(x, nnx.RngState)


def _find_aliases(name: str, shared: Sequence[Sequence[str]]) -> tuple[str, ...]:
    names = [name]
    # Inner ties come first, because a shared module repeats those inside it.
    for first, *others in sorted(shared, key=lambda paths: -paths[0].count("/")):
        inside = [x.removeprefix(first) for x in names if f"{x}/".startswith(f"{first}/")]
        names += [other + rest for other in others for rest in inside]
    return tuple(names[1:])
