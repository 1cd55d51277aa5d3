"""Selects the weights that ``frozen=`` names, by any of their paths.

A tied weight is stored under its first path, and its other paths are *aliases*. Frozen weights are
normally left out of the training state. If ``frozen=`` matches only an alias, ``make_task`` keeps
the weight there and stops its gradient, so that a checkpoint's contents do not depend on aliases.
"""

import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax

from jdml._typing import FrozenSelector, PyTree
from jdml.compiler.gradient_passes.frozen import split_frozen
from jdml.compiler.task import PureLoss
from jdml.sharding.paths import find_aliases, leaves_with_paths, path_str


def select_frozen(
    frozen: FrozenSelector | None, params: PyTree, shared: Sequence[Sequence[str]]
) -> tuple[frozenset[str], frozenset[str]]:
    """Returns the paths of all frozen weights, and of those that only an alias freezes.

    ``shared`` lists all paths of each tied module or variable.

    Raises:
      ValueError: no weight is frozen, or all are.
    """
    if frozen is None:
        return frozenset(), frozenset()
    is_frozen = re.compile(frozen).search if isinstance(frozen, str) else frozen
    paths = [path for path, _ in leaves_with_paths(params)]
    selected = frozenset(filter(is_frozen, paths))
    tied = set()
    aliases = []
    for path in paths:
        named = [x for x in find_aliases(path, shared) if _matches_by_name(is_frozen, x)]
        aliases += named
        if named and path not in selected:
            tied.add(path)
    # This reports a selector that matches nothing or everything.
    split_frozen(dict.fromkeys([*paths, *aliases], 0) if aliases else params, frozen, "Trainer")
    return selected | tied, frozenset(tied)


def without_gradients(loss: PureLoss, paths: Collection[str]) -> PureLoss:
    """Returns a loss that treats the parameters at these paths as constants."""

    def stop_gradient(path: Any, x: jax.Array) -> jax.Array:
        return jax.lax.stop_gradient(x) if path_str(path) in paths else x

    def new_loss(params: PyTree, *others: Any) -> Any:
        return loss(jax.tree.map_with_path(stop_gradient, params), *others)

    return new_loss if paths else loss


def _matches_by_name(is_frozen: Callable[[str], object], path: str) -> bool:
    """Checks whether a selector matches this path, but not one with meaningless names.

    A selector such as ``all_but("embed")`` names the trained weights instead. It matches any other
    path, and must not freeze the embedding because a head is tied to it.
    """
    if not is_frozen(path):
        return False
    try:
        return not is_frozen(re.sub(r"[^/]", chr(0xF0000), path))
    except LookupError, ValueError:  # The function looks names up, or parses numbers.
        return True
