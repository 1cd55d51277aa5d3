r"""Finds error feedback residuals, and redistributes them to a different number of workers.

A residual is the compression error that a worker has not sent yet. It is a leaf in a NamedTuple's
field ``residual``, with one value per worker. An exchange takes the mean over the workers, so the
mean of the residuals is the update that the model still lacks, and by default it is preserved.

If K workers saved them and K' < K restore them, worker j gets

.. math:: e'_j = \frac{K'}{K} \sum_{k \bmod K' = j} e_k

If K' > K, residuals are copied, so that none becomes much larger than a typical worker's.
"""

from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.paths import path_str

ResidualPolicy = Literal["sum", "mean", "reset"]
"""The policy for restoring the residuals of a checkpoint; see ``Checkpointer.restore``."""

FIELD = "residual"


def residual_paths(tree: PyTree) -> frozenset[str]:
    """Returns the paths of the leaves that are residuals.

    A field ``residual`` may hold the whole state of a reducer. In that case only the inner field
    ``residual`` counts.
    """
    fields: dict[str, str] = {}
    key = jax.tree_util.GetAttrKey(FIELD)
    for path, _ in jax.tree_util.tree_leaves_with_path(tree):
        if ends := [i for i, entry in enumerate(path) if entry == key]:
            fields[path_str(path)] = path_str(path[: ends[-1] + 1]) + "/"
    prefixes = set(fields.values())
    outer = {f for f in prefixes if any(g != f and g.startswith(f) for g in prefixes)}
    return frozenset(path for path, field in fields.items() if field not in outer)


def redistribute(residual: jax.Array, num_workers: int, policy: ResidualPolicy) -> jax.Array:
    """Converts one leaf from ``[K, ...]`` to ``[num_workers, ...]``, in at least float32."""
    num_saved, *rest = residual.shape
    values = residual.astype(jnp.promote_types(residual.dtype, jnp.float32))
    if policy == "mean" and num_workers > num_saved:
        copied = np.arange(num_workers) % num_saved
        # Unless K divides K', some residuals have one more copy than the others.
        factors = (num_workers / num_saved / np.bincount(copied)[copied]).astype(values.dtype)
        return values[copied] * factors.reshape(-1, *[1] * len(rest))
    values = jnp.concatenate([values, jnp.zeros((-num_saved % num_workers, *rest), values.dtype)])
    sums = values.reshape(-1, num_workers, *rest).sum(axis=0)
    return sums * (num_workers / num_saved) if policy == "mean" else sums
