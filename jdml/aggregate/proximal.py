"""Proximal operators of penalties on the consensus variable: ``argmin_z g(z) + |z - v|^2 / 2t``.

They are passed to ``consensus_admm(prox=...)``. Each factory returns ``prox(tree, step) -> tree``,
where ``step`` is t, a scalar. Like those of the penalties in ``jdml.models.linear``, the operators
use the projections of Optax.

Reference: Parikh & Boyd, "Proximal Algorithms", 2014, chapter 6.
"""

import itertools
import math
import zlib
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from optax import projections

from jdml._checks import abridged, check_number
from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths, path_str

Proximal = Callable[[PyTree, jax.Array], PyTree]
Mask = PyTree | Callable[[PyTree], PyTree] | None

_ROOT = path_str(())


def prox_l1(strength: float, mask: Mask = None) -> Proximal:
    """``g(z) = strength |z|_1``: soft thresholding by ``step * strength``.

    Args:
      strength: At least 0.
      mask: As in ``optax.masked``: a tree of bools like the parameters, a prefix of that tree, or
        a function from the parameters to one. Leaves marked False, such as an intercept, are not
        penalized.

    Raises:
      ValueError: the mask has other leaves than bools. During tracing: it does not fit the
        parameters.
    """
    return prox_elastic_net(strength, 0.0, mask)


def prox_l2(strength: float, mask: Mask = None) -> Proximal:
    """``g(z) = strength/2 |z|_2^2``: divides by ``1 + step * strength``; arguments as prox_l1."""
    return prox_elastic_net(0.0, strength, mask)


def prox_elastic_net(l1: float, l2: float, mask: Mask = None) -> Proximal:
    """``g(z) = l1 |z|_1 + l2/2 |z|_2^2``: ``prox_l1`` then ``prox_l2``; arguments as prox_l1."""
    for name, strength in (("l1", l1), ("l2", l2)):
        check_number("", f"the {name} penalty's strength", strength)

    def prox(v: jax.Array, step: jax.Array) -> jax.Array:
        # Soft thresholding of v is v minus its projection onto a box (Moreau's identity).
        return (v - projections.projection_box(v, -step * l1, step * l1)) / (1 + step * l2)

    return _on_leaves(f"the penalty l1={l1:g}, l2={l2:g}", prox, mask)


def prox_box(low: float, high: float, mask: Mask = None) -> Proximal:
    """Constrains every element to ``[low, high]``; arguments as prox_l1."""
    if not low <= high:
        raise ValueError(f"prox_box({low}, {high}): expected low <= high.")
    name = f"the bounds [{low:g}, {high:g}]"
    return _on_leaves(name, lambda v, step: projections.projection_box(v, low, high), mask)


def prox_non_negative(mask: Mask = None) -> Proximal:
    """Constrains every element to be at least 0; arguments as prox_l1."""
    return prox_box(0.0, math.inf, mask)


def _on_leaves(name: str, prox: Callable[[jax.Array, jax.Array], jax.Array], mask: Any) -> Proximal:
    is_function = _is_function(mask)
    flags = {} if is_function else _read_flags(True if mask is None else mask)

    def on_tree(tree: PyTree, step: jax.Array) -> PyTree:
        chosen = _match_flags(_read_flags(mask(tree)) if is_function else flags, tree)
        return jax.tree.map(
            lambda v, use: prox(v, step).astype(v.dtype) if use else v, tree, chosen
        )

    # Checkpoints record a function by its name, so a descriptive name lets a resumed run detect
    # that the objective has changed.
    on_tree.__name__ = f"{name} with a mask" if is_function else name + _describe_flags(flags)
    return on_tree


def _is_function(mask: Any) -> bool:
    """Distinguishes a function from a tree of bools that is callable, as an Equinox module is."""
    leaves = jax.tree.leaves(mask)
    return callable(mask) and not (leaves and all(isinstance(x, bool | np.bool_) for x in leaves))


def _read_flags(mask: PyTree) -> dict[str, bool]:
    """Returns the leaves of a mask by their paths. None counts as False."""
    flags = {}
    for path, flag in leaves_with_paths(mask, is_leaf=lambda x: x is None):
        if np.shape(flag) or isinstance(flag, str | jax.core.Tracer) or callable(flag):
            got = f"an array {list(np.shape(flag))}" if hasattr(flag, "shape") else repr(flag)
            raise ValueError(
                f"the mask of a proximal operator has {got} at {path}; expected True or False for "
                "each parameter or subtree, as in jax.tree.map(lambda x: x.ndim > 1, params)."
            )
        flags[path] = bool(flag)
    return flags


def _match_flags(flags: dict[str, bool], tree: PyTree) -> PyTree:
    """Returns the flag of each leaf of the tree, which is that of its path or of a parent.

    Matching paths instead of pytree nodes lets a plain dict be the mask of an NNX state.
    """

    def find_parents(path: str) -> list[str]:
        return [_ROOT, *itertools.accumulate(path.split("/"), "{}/{}".format)]

    def find_flag(path: str) -> bool | None:
        return next((flags[x] for x in reversed(find_parents(path)) if x in flags), None)

    missing = [path for path, _ in leaves_with_paths(tree) if find_flag(path) is None]
    # A frozen or masked parameter is an empty node, which the mask may still name.
    nodes = leaves_with_paths(tree, is_leaf=lambda x: x is None or isinstance(x, optax.MaskedNode))
    known = {parent for path, _ in nodes for parent in find_parents(path)}
    empty = {path for path, x in nodes if not jax.tree.leaves(x)}
    unknown = [x for x in flags if x not in known and empty.isdisjoint(find_parents(x))]
    if missing or unknown:
        raise ValueError(
            "the mask of a proximal operator must have the tree of the parameters, or be a prefix "
            f"of it. Only in the mask: {abridged(unknown, 4) or '-'}; only in the parameters: "
            f"{abridged(missing, 4) or '-'}."
        )
    return jax.tree.map_with_path(lambda path, _: find_flag(path_str(path)), tree)


def _describe_flags(flags: dict[str, bool]) -> str:
    """Names the excluded paths; a checksum stands for those that are not listed."""
    excluded = sorted(path for path, flag in flags.items() if not flag)
    checksum = f" ({zlib.crc32(repr(excluded).encode()):08x})" if len(excluded) > 3 else ""
    return f" except on {abridged(excluded, 3)}{checksum}" if excluded else ""
