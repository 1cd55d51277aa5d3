"""Separates trained parameters from frozen and non-float ones, which a step does not change.

Frozen parameters are separate arguments of the compiled step. Therefore they are not differentiated
or passed to the Optax chain, not exchanged between workers and not saved in checkpoints. The tree
of trained parameters keeps its structure, with None in place of each frozen parameter.

Integers, booleans and random keys among the parameters (a table of positions, a counter) are
neither differentiated nor passed to the chain. ``optax.lookahead`` trains a fast and a slow copy of
the parameters, and the loss receives the fast copy.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import jax
import optax

from jdml._checks import abridged
from jdml._typing import FrozenSelector, PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.unmatched_patterns import suggest_nearest_names, warn_of_unmatched
from jdml.tracing.walk import is_float


def all_but(pattern: str) -> Callable[[str], bool]:
    """Freezes every parameter whose path does not match the regular expression."""
    return _AllBut(re.compile(pattern).pattern)


@dataclass(frozen=True, repr=False)
class _AllBut:
    pattern: str

    def __call__(self, path: str) -> bool:
        return re.search(self.pattern, path) is None

    def __repr__(self) -> str:
        return f"all_but({self.pattern!r})"


@dataclass(frozen=True)
class FrozenSplit:
    """A partition of a pytree's leaves into trained and frozen ones."""

    structure: Any
    is_frozen: tuple[bool, ...]

    def trained(self, tree: PyTree) -> PyTree:
        """Returns the tree with None in place of each frozen leaf."""
        leaves = self.structure.flatten_up_to(tree)
        kept = [None if f else x for x, f in zip(leaves, self.is_frozen, strict=True)]
        return jax.tree.unflatten(self.structure, kept)

    def frozen(self, tree: PyTree) -> tuple[Any, ...]:
        """Returns the frozen leaves as a flat tuple."""
        leaves = self.structure.flatten_up_to(tree)
        return tuple(x for x, f in zip(leaves, self.is_frozen, strict=True) if f)

    def join(self, trained: PyTree, frozen: tuple[Any, ...]) -> PyTree:
        """Rebuilds the full tree from the results of :meth:`trained` and :meth:`frozen`."""
        trained_leaves, frozen_leaves = iter(jax.tree.leaves(trained)), iter(frozen)
        leaves = [next(frozen_leaves if f else trained_leaves) for f in self.is_frozen]
        return jax.tree.unflatten(self.structure, leaves)


def split_frozen(params: PyTree, frozen: FrozenSelector, caller: str = "make_step") -> FrozenSplit:
    """Determines from the parameters' paths which of them are frozen.

    Raises:
      ValueError: no parameter is frozen, or all are; or the parameters are a pair of
        ``optax.lookahead``.
    """
    if isinstance(params, optax.LookaheadParams):
        raise ValueError(
            f"{caller}: frozen parameters do not work with optax.lookahead; leave out one of the "
            "two"
        )
    paths = [path for path, _ in leaves_with_paths(params)]
    search = re.compile(frozen).search if isinstance(frozen, str) else frozen
    is_frozen = tuple(bool(search(path)) for path in paths)
    pattern = frozen.pattern if isinstance(frozen, _AllBut) else frozen
    if paths and (all(is_frozen) or not any(is_frozen)):
        which = "every parameter is" if all(is_frozen) else "no parameter is"
        hint = f"the paths are {abridged(paths, 4)}"
        if isinstance(pattern, str) and not any(re.search(pattern, path) for path in paths):
            hint = f"{suggest_nearest_names(pattern, paths)}; a whole path is {paths[0]!r}"
        raise ValueError(f"{caller}: with frozen={frozen!r} {which} frozen; {hint}")
    if isinstance(pattern, str):
        warn_of_unmatched(f"{caller}(frozen=...)", [pattern], paths)
    return FrozenSplit(jax.tree.structure(params), is_frozen)


def unwrap_lookahead(params: PyTree) -> PyTree:
    """Returns ``params.fast`` for ``LookaheadParams``, and any other pytree unchanged."""
    return params.fast if isinstance(params, optax.LookaheadParams) else params


def filter_trainable(params: PyTree) -> PyTree:
    """Returns the tree with None in place of every leaf of integers, booleans or keys."""
    return filter_like_trainable(params, params)


def filter_like_trainable(tree: PyTree, params: PyTree) -> PyTree:
    """Returns ``tree`` (of specs or flags) with None wherever ``params`` has a non-float leaf."""
    if all(is_float(x) for x in jax.tree.leaves(params)):
        return tree
    return jax.tree.map(lambda x, leaf: leaf if is_float(x) else None, params, tree)


def merge_trainable(trained: PyTree, params: PyTree) -> PyTree:
    """Returns ``params`` with its floating-point leaves replaced by the leaves of ``trained``."""
    new = iter(jax.tree.leaves(trained))
    return jax.tree.map(lambda x: next(new) if is_float(x) else x, params)
