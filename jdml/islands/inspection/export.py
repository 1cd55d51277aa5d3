"""Gets a job's trained weights from its store, without an island.

This gives trees and arrays; ``jdml.recipes.export`` saves a decoder in Hugging Face's format.
"""

import collections
import io
from typing import Any

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.islands.job import GlobalModel, Job
from jdml.islands.job.records import Record
from jdml.islands.store import DamagedError
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import WeightsWarning
from jdml.sharding.paths import leaves_with_paths


def with_weights(params: PyTree, job: Job, anchor: GlobalModel | None = None) -> PyTree:
    """``params`` with the job's weights in the place of those that it trains.

    Args:
      params: The parameters that the islands were given, on any mesh or abstract. Frozen ones are
        kept.
      job: The job.
      anchor: The global model; by default that of the last committed round.

    Raises:
      ValueError: ``params`` lacks a trained weight, or has it in another shape.
    """
    if job.spec.get("model_state"):
        warn(
            f"The model in {job.store.name} also has a state ({job.spec['model_state'][0]}, …), "
            "such as BatchNorm's statistics; get it with jdml.islands.with_state.",
            WeightsWarning,
        )
    leaves = dict(leaves_with_paths(params))
    for path, shape, _ in job.spec["leaves"]:
        actual = list(np.shape(leaves[path])) if path in leaves else "no such weight"
        if actual != shape:
            raise ValueError(
                f"The job in {job.store.name} trains {path} {shape}, but the model has {actual}; "
                "give the parameters that the islands were given."
            )
    return _replaced(params, job.arrays(anchor or job.newest()))


def with_state(model_state: PyTree, job: Job) -> PyTree:
    """``model_state`` with the job's values, such as BatchNorm's statistics.

    Each island keeps its own state, and stores it with every change. The result is their mean over
    the islands of the last round, weighted like their changes; integers come from the first island.
    Random keys, such as those of dropout, are not stored, and stay as they are given.

    Args:
      model_state: The state that the islands were given.
      job: The job.

    Raises:
      ValueError: the store has no state with these paths and shapes.
    """
    stored = state_arrays(job, job.newest_record())
    shapes = {path: np.shape(x) for path, x in leaves_with_paths(model_state) if is_stored(x)}
    job_shapes = {path: x.shape for path, x in stored.items()}
    if shapes != job_shapes:
        raise ValueError(
            f"The job in {job.store.name} has the model state {job_shapes}, but this one is "
            f"{shapes}; give the state that the islands were given, after their first round."
        )
    return _replaced(model_state, stored)


def is_stored(leaf: Any) -> bool:
    """Whether the store gets this leaf of a model's state: all but random keys."""
    return not jax.dtypes.issubdtype(getattr(leaf, "dtype", type(leaf)), jax.dtypes.prng_key)


def state_arrays(job: Job, record: Record) -> dict[str, Any]:
    """The newest state of the islands of a round, by its paths; see :func:`with_state`."""
    values, weights = collections.defaultdict(list), []
    while record.round and not record.changes:
        record = job.committed(record.round - 1)
    for change in record.changes:
        key = f"states/{change.name}"
        if (data := job.store.get(key)) is not None:
            weights.append(change.weight * change.length)
            try:
                for path, x in np.load(io.BytesIO(data)).items():
                    values[path].append(x)
            except Exception as error:  # NumPy and zipfile raise many kinds
                raise DamagedError(f"{job.store.name}/{key} is damaged ({error})") from error
    return {
        path: np.average(xs, 0, weights).astype(xs[0].dtype) if xs[0].dtype.kind == "f" else xs[0]
        for path, xs in values.items()
    }


def _replaced(tree: PyTree, arrays: dict[str, Any]) -> PyTree:
    leaves = dict(leaves_with_paths(tree))
    for path, values in arrays.items():
        old = leaves[path]
        sharding = old.sharding if isinstance(old, jax.Array) else None
        leaves[path] = jax.device_put(values.astype(jax.numpy.result_type(old)), sharding)
    return jax.tree.unflatten(jax.tree.structure(tree), list(leaves.values()))


def all_arrays(job: Job, anchor: GlobalModel) -> dict[str, Any]:
    """The trained weights by their paths, and the model's state under ``model_state/PATH``."""
    state = state_arrays(job, job.committed(anchor.round))
    return job.arrays(anchor) | {f"model_state/{path}": x for path, x in state.items()}
