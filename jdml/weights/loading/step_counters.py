"""Finds and sets the ``step`` of each new ``TrainState``, which is a Python int and no array."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax

from jdml.sharding.paths import holds_modules
from jdml.weights.names import get_unboxed_keys, join_keys


def name_step_counters(paths: Iterable[Sequence[str]]) -> set[str]:
    """Returns the name of the ``step`` beside each ``opt_state`` among the paths of arrays."""
    names = set()
    for keys in paths:
        if "opt_state" in keys:
            names.add(join_keys((*keys[: keys.index("opt_state")], "step")))
    return names


def find_step_counters(model: Any) -> dict[str, int]:
    """Returns the model's step counters by name."""
    if holds_modules(model):  # NNX counts in arrays.
        return {}
    leaves = {get_unboxed_keys(path): leaf for path, leaf in jax.tree.leaves_with_path(model)}
    names = name_step_counters(leaves)
    counters = {}
    for keys, leaf in leaves.items():
        if isinstance(leaf, int) and join_keys(keys) in names:
            counters[join_keys(keys)] = leaf
    return counters


def with_step_counters(model: Any, counters: Mapping[str, Any]) -> Any:
    """Returns the model with new values for these counters."""

    def replace(path: jax.tree_util.KeyPath, leaf: Any) -> Any:
        return counters.get(join_keys(get_unboxed_keys(path)), leaf)

    return jax.tree.map_with_path(replace, model) if counters else model
