"""Proximal operators of penalties on the consensus variable: ``argmin_z g(z) + |z - v|^2 / 2t``.

They are passed to ``consensus_admm(prox=...)``. Each factory returns ``prox(tree, step) -> tree``,
where ``step`` is t, a scalar. Like those of the penalties in ``jdml.models.linear``, the operators
use the projections of Optax.

Reference: Parikh & Boyd, "Proximal Algorithms", 2014, chapter 6.
"""

import math
from collections.abc import Callable

import jax
from optax import projections

from jdml._checks import check_number
from jdml._typing import PyTree

Proximal = Callable[[PyTree, jax.Array], PyTree]
Mask = Callable[[PyTree], PyTree] | None


def prox_l1(strength: float, mask: Mask = None) -> Proximal:
    """``g(z) = strength |z|_1``: soft thresholding by ``step * strength``.

    Args:
      strength: At least 0.
      mask: ``params -> tree of bool``; leaves marked False are not penalized (an intercept).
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


def _on_leaves(
    name: str, prox: Callable[[jax.Array, jax.Array], jax.Array], mask: Mask
) -> Proximal:
    def on_tree(tree: PyTree, step: jax.Array) -> PyTree:
        chosen = jax.tree.map(lambda _: True, tree) if mask is None else mask(tree)
        return jax.tree.map(
            lambda v, use: prox(v, step).astype(v.dtype) if use else v, tree, chosen
        )

    # Checkpoints record a function by its name, so a descriptive name lets a resumed run detect
    # that the objective has changed.
    on_tree.__name__ = name if mask is None else f"{name} with a mask"
    return on_tree
