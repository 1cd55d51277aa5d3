"""Keeps what a loss writes to its parameters, as an NNX model may.

The optimizer then updates the written values, as ``nnx.Optimizer`` does. The changes travel with
the metrics, which every rewrite of a loss passes on.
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
    """The metrics with the changes from ``old`` to ``new`` of the parameters with these paths."""
    # Changes and not values, because the metrics of a batch that counts nothing are 0.
    pairs = zip(leaves_with_paths(old), jax.tree.leaves(new), strict=True)
    changes = {path: _upcast(y) - _upcast(x) for (path, x), y in pairs if path in paths}
    return {**metrics, _WRITES_KEY: jax.lax.stop_gradient(changes)}


def apply_writes(
    params: PyTree, per_worker: PyTree, metrics: dict[str, Any]
) -> tuple[PyTree, dict[str, Any]]:
    """The parameters with the changes in the workers' metrics, and the metrics without them.

    A parameter that all workers share gets the mean of their changes.
    """
    if _WRITES_KEY not in metrics:
        return params, metrics

    def changed(path: Any, x: jax.Array, is_own: bool) -> jax.Array:
        if (change := metrics[_WRITES_KEY].get(path_str(path))) is None:
            return x
        change = change if is_own else mean_over_dim_0(change)
        return (x.astype(change.dtype) + change).astype(x.dtype)

    others = {name: x for name, x in metrics.items() if name != _WRITES_KEY}
    return jax.tree.map_with_path(changed, params, per_worker), others


def _upcast(x: jax.Array) -> jax.Array:
    x = jnp.asarray(x)
    return x.astype(jnp.float32) if x.dtype.itemsize < 4 else x
