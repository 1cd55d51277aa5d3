"""Preserves in-place changes that a loss makes to its parameters, as an NNX model may do.

The loss wrapper calls ``with_writes`` to store the changes among the metrics, because every
transformation of a loss forwards its metrics. The training step calls ``apply_writes`` before the
optimizer, which then updates the modified values, as ``nnx.Optimizer`` does.
"""

from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.train.step.consensus import mean_over_dim_0

_WRITES_KEY = "jdml.writes"


def with_writes(
    metrics: dict[str, Any], old: PyTree, new: PyTree, paths: Collection[str]
) -> dict[str, Any]:
    """Adds ``new - old`` for the parameters at ``paths`` to the metrics, under a reserved key."""
    # Store differences instead of values, because a fully masked batch has all its metrics zeroed.
    pairs = zip(leaves_with_paths(old), jax.tree.leaves(new), strict=True)
    changes = {path: _upcast(y) - _upcast(x) for (path, x), y in pairs if path in paths}
    return {**metrics, _WRITES_KEY: jax.lax.stop_gradient(changes)}


def apply_writes(
    params: PyTree, per_worker: PyTree, metrics: dict[str, Any]
) -> tuple[PyTree, dict[str, Any]]:
    """Returns the parameters with the stored changes added, and the metrics without them.

    The changes have a worker dim. ``per_worker`` is True for the parameters that have this dim too.
    All others get the mean of the changes.
    """
    if _WRITES_KEY not in metrics:
        return params, metrics

    def apply_change(path: Any, x: jax.Array, has_worker_dim: bool) -> jax.Array:
        if (change := metrics[_WRITES_KEY].get(path_str(path))) is None:
            return x
        change = change if has_worker_dim else mean_over_dim_0(change)
        return (x.astype(change.dtype) + change).astype(x.dtype)

    others = {name: x for name, x in metrics.items() if name != _WRITES_KEY}
    return jax.tree.map_with_path(apply_change, params, per_worker), others


def _upcast(x: jax.Array) -> jax.Array:
    x = jnp.asarray(x)
    return x.astype(jnp.float32) if x.dtype.itemsize < 4 else x
