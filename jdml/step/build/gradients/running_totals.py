"""Adds up the workers' increments of the counters in a model's state.

If each worker computes its own loss, it also updates its own copy of the model state. The mean of
these copies is right for a running mean and for a step counter, but not for a *running total* over
the examples::

    mean = 0.9 * mean + 0.1 * x.mean()   # averaged
    steps = steps + 1                    # equal on all workers
    seen = seen + len(x)                 # a running total
    hits = hits.at[labels].add(1)        # a running total
    last = labels[0]                     # an integer that can be neither averaged nor added

``objective.check_workers`` finds the running totals in the first trace.
"""

from collections.abc import Callable, Collection, Sequence

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingSetup,
    find_differences,
)
from jdml.sharding.paths import leaves_with_paths


def has_running_totals(
    loss: Callable[..., PyTree], arguments: Sequence[PyTree], dims: Sequence[int | None]
) -> bool:
    """Checks a loss without collectives; the arguments are those of ``find_differences``."""
    if not jax.tree.leaves(arguments[1]):
        return False
    differences = find_differences(loss, arguments, dims, AveragingSetup(2))
    return any(difference.is_running_total for difference in differences)


def add_increments(totals: Collection[str], old: PyTree, new: PyTree) -> PyTree:
    """Gives each worker's running totals the increments of all workers.

    Args:
      totals: The paths of the running totals, which begin with ``state``.
      old: The model state before the step, with or without a worker dim.
      new: The workers' model states after it.
    """
    old_leaves = jax.tree.leaves(old)
    leaves = []
    for (path, leaf), old_leaf in zip(leaves_with_paths({"state": new}), old_leaves, strict=True):
        if path in totals:
            increment = jnp.sum(leaf - old_leaf, axis=0, dtype=leaf.dtype)
            leaves.append(jnp.broadcast_to(old_leaf + increment, leaf.shape))
        else:
            leaves.append(leaf)
    return jax.tree.unflatten(jax.tree.structure(new), leaves)
