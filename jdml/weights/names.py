"""The names under which a model's arrays are exported and loaded, such as ``layers/0/kernel``."""

import collections
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax

from jdml._typing import PyTree
from jdml.sharding.paths import find_aliases, is_rng_state, path_str

_VALUE_KEY = jax.tree_util.GetAttrKey("value")


class NamedLeaf(NamedTuple):
    """The names and the role of one array of a model.

    Attributes:
      keys: The pytree keys that lead to the array. A key may itself contain slashes.
      aliases: The other names of a tied weight.
      path: The path in a checkpoint, relative to ``params`` or the model state.
      is_param: Whether the array is a parameter, as opposed to state.
      is_random: Whether the array is a random key, or the counter of an NNX random stream.
    """

    keys: tuple[str, ...]
    aliases: tuple[str, ...]
    path: str
    is_param: bool
    is_random: bool

    @property
    def name(self) -> str:
        """The array's name in a weight file."""
        return join_keys(self.keys)

    @property
    def names(self) -> tuple[str, ...]:
        """The name, followed by the aliases."""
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
        nodes = jax.tree.leaves(tree, is_leaf=is_rng_state)
        for (path, x), node in zip(jax.tree.leaves_with_path(tree), nodes, strict=True):
            keys = get_unboxed_keys(path)
            is_random = is_rng_state(node) or jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
            aliases = find_aliases(join_keys(keys), shared)
            leaves.append(NamedLeaf(keys, aliases, path_str(path), is_param, is_random))
    [(name, count)] = collections.Counter(leaf.name for leaf in leaves).most_common(1)
    if count > 1:
        raise ValueError(f"{caller}: {count} arrays of the model are named {name!r}; rename one.")
    return leaves


def get_unboxed_keys(path: Sequence[Any]) -> tuple[str, ...]:
    """Returns the keys of a pytree path as strings, without that of a Flax variable or box."""
    # Strip only a final ``.value``. An earlier one names a submodule.
    unboxed = path[:-1] if len(path) > 1 and path[-1] == _VALUE_KEY else path
    return tuple(jax.tree_util.keystr((key,), simple=True) for key in unboxed)


def join_keys(keys: Sequence[str]) -> str:
    """Returns the name of the array to which these keys lead."""
    return "/".join(keys) or "weights"


def split_name(name: str) -> tuple[str, str]:
    """Splits a name after its last dot or slash."""
    position = max(name.rfind("."), name.rfind("/")) + 1
    return name[:position], name[position:]
