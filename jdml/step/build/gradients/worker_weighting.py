"""Weights each worker's gradients and metrics by its number of examples or tokens.

A loss reports that number, its count, through ``with_count``. Gradient aggregators take the plain
mean over the K workers. The step therefore first multiplies the gradient of worker k by its *share*
``K * count[k] / sum(count)``. The plain mean then equals the gradient of the global batch, and no
aggregator or compression codec needs to know the counts.

This applies only to workers in lockstep. Workers whose models differ, as between the averaging
steps of local SGD, keep the gradient of their local mean loss.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.communicate import transport
from jdml.sharding.batches.counts import divide_by_count, multiply_by_weight, split_count


class LockstepWorkers(NamedTuple):
    """The groups of workers whose parameters stay equal after every step.

    Attributes:
      axes: The worker axes along which parameters stay equal; empty if all workers differ.
      leaves: For each leaf of the gradient, whether its parameter stays equal along these axes.
      sizes: The size of each worker axis, in the order in which they number the workers.
    """

    axes: tuple[str, ...]
    leaves: tuple[bool, ...]
    sizes: dict[str, int]

    def weight_gradients(
        self, gradients: PyTree, shares: jax.Array, are_counts: bool
    ) -> tuple[PyTree, jax.Array]:
        """Returns the weighted gradients, and each worker's share within its lockstep group.

        Args:
          gradients: Leaves of shape ``[workers, ...]``.
          shares: ``[workers]``, the shares among all workers.
          are_counts: Whether ``shares`` holds raw counts instead. They are then summed only along
            ``axes``, which must not be empty.
        """
        # Normalize to a mean of 1 within each lockstep group. Shares already have that mean if a
        # single group contains all workers.
        if are_counts or math.prod(self.sizes[axis] for axis in self.axes) < len(shares):
            grid = shares.reshape(*self.sizes.values())
            dims = tuple(map(list(self.sizes).index, self.axes))
            shares = divide_by_count(grid, jnp.mean(grid, axis=dims, keepdims=True)).reshape(-1)
        leaves, treedef = jax.tree.flatten(gradients)
        leaves = [
            multiply_by_weight(g, shares).astype(g.dtype) if equal else g
            for g, equal in zip(leaves, self.leaves, strict=True)
        ]
        return jax.tree.unflatten(treedef, leaves), shares


def average_worker_metrics(
    losses: jax.Array, metrics: PyTree
) -> tuple[jax.Array, PyTree, jax.Array | None]:
    """Returns the global batch's loss and metrics, and the workers' shares (None without counts).

    Args:
      losses: [workers].
      metrics: Arrays with a leading worker dim, with or without a count.
    """
    metrics, counts = split_count(metrics)
    if counts is None:
        loss, metrics = _reduce_over_workers(jnp.mean, (losses, metrics))
        return loss, metrics, None
    # Sum the counts in the same all-reduce as the loss, which saves a collective.
    total, loss = jnp.sum(jnp.stack([counts, multiply_by_weight(losses, counts)], axis=1), axis=0)
    sums = _reduce_over_workers(jnp.sum, multiply_by_weight(metrics, counts))
    loss, metrics, shares = divide_by_count((loss, sums, counts * len(counts)), total)
    return loss.astype(losses.dtype), metrics, shares


def _reduce_over_workers(reduce: Callable[..., jax.Array], tree: PyTree) -> PyTree:
    """Reduces dim 0 of each leaf.

    Between CPU processes, every array costs separate round trips, so the float32 scalar metrics are
    stacked and reduced together.
    """
    leaves, treedef = jax.tree.flatten(tree)
    scalars = {i: x for i, x in enumerate(leaves) if x.ndim == 1 and x.dtype == jnp.float32}
    joined = {}  # leaf index → reduced scalar
    if len(scalars) > 1 and transport.between_processes():
        results = reduce(jnp.stack(list(scalars.values()), axis=1), axis=0)
        joined = dict(zip(scalars, results, strict=True))
    reduced = [joined[i] if i in joined else reduce(x, axis=0) for i, x in enumerate(leaves)]
    return jax.tree.unflatten(treedef, reduced)
