"""Weighs the workers of a step by how much their losses counted (``with_count``).

Aggregators take the plain mean of K workers' gradients. Multiplied by its share ``K c_k / sum c``,
the gradient of worker k enters that mean as it would enter the gradient of the whole batch, so no
aggregator or codec needs to know the counts. Workers whose models differ, as between the rounds of
local SGD, each keep the gradient of their own mean.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.communicate import transport
from jdml.sharding.counts import divide_by_count, multiply_by_weight, split_count


class LockstepWorkers(NamedTuple):
    """Which workers take the same steps.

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
        """The gradients times each worker's share among those in lockstep, and these shares.

        Args:
          gradients: Leaves [workers, ...].
          shares: [workers], the shares among all workers.
          counts: Whether ``shares`` are the counts themselves. They are then summed only along
            ``axes``, which must not be empty.
        """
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
    """Loss and metrics of the whole batch, and the workers' shares, or None without counts.

    Args:
      losses: [workers].
      metrics: Arrays with a leading worker dim, with or without a count.
    """
    metrics, counts = split_count(metrics)
    if counts is None:
        loss, metrics = _reduce_over_workers(jnp.mean, (losses, metrics))
        return loss, metrics, None
    # The counts travel in the all-reduce of the loss, so that a step has no further collective.
    total, loss = jnp.sum(jnp.stack([counts, multiply_by_weight(losses, counts)], axis=1), axis=0)
    sums = _reduce_over_workers(jnp.sum, multiply_by_weight(metrics, counts))
    loss, metrics, shares = divide_by_count((loss, sums, counts * len(counts)), total)
    return loss.astype(losses.dtype), metrics, shares


def _reduce_over_workers(reduce: Callable[..., jax.Array], tree: PyTree) -> PyTree:
    """Reduces dim 0 of each leaf.

    Between CPU processes each array takes its own round trips, so f32 scalars share one array.
    """
    leaves, treedef = jax.tree.flatten(tree)
    scalars = {i: x for i, x in enumerate(leaves) if x.ndim == 1 and x.dtype == jnp.float32}
    joined = {}
    if len(scalars) > 1 and transport.between_processes():
        results = reduce(jnp.stack(list(scalars.values()), axis=1), axis=0)
        joined = dict(zip(scalars, results, strict=True))
    reduced = [joined[i] if i in joined else reduce(x, axis=0) for i, x in enumerate(leaves)]
    return jax.tree.unflatten(treedef, reduced)
