"""Gets a job's trained weights from its store, without an island."""

import os
from typing import Any

import jax
import numpy as np

from jdml.islands.job import Anchor, Job
from jdml.runtime import storage
from jdml.sharding.paths import leaves_with_paths

PyTree = Any


def with_weights(params: PyTree, job: Job, anchor: Anchor | None = None) -> PyTree:
    """``params`` with the job's weights in the place of those that it trains.

    Args:
      params: The parameters that the islands were given, on any mesh or abstract. Frozen ones are
        kept.
      job: The job.
      anchor: By default that of the last committed round.

    Raises:
      ValueError: ``params`` lacks a trained weight, or has it in another shape.
    """
    leaves = dict(leaves_with_paths(params))
    for path, shape, _ in job.spec["leaves"]:
        found = list(np.shape(leaves[path])) if path in leaves else "no such weight"
        if found != shape:
            raise ValueError(
                f"The job in {job.store.name} trains {path} {shape}, but the model has {found}; "
                "give the parameters that the islands were given."
            )
    for path, values in job.arrays(anchor or job.newest()).items():
        old = leaves[path]
        sharding = old.sharding if isinstance(old, jax.Array) else None
        leaves[path] = jax.device_put(values.astype(old.dtype), sharding)
    return jax.tree.unflatten(jax.tree.structure(params), list(leaves.values()))


def save_arrays(job: Job, anchor: Anchor, file: str | os.PathLike[str]) -> None:
    """Writes the trained weights to a ``.npz`` file, in float32, by their paths."""
    arrays: dict[str, Any] = job.arrays(anchor)
    with storage.replacing(file, "wb") as opened:
        np.savez(opened, **arrays)
