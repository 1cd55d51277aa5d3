"""Interprets the batches for evaluation or prediction, by comparing them with the example batch.

The example batch is ``task.batch``.
"""

from collections.abc import Iterable
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.paths import leaves_with_paths
from jdml.train.running.batch_arrays import is_table, is_text
from jdml.train.task.inference import finite_batches
from jdml.train.task.task import Task


def as_batches(caller: str, task: Task, batches: Any) -> Iterable[PyTree]:
    """Returns an iterable of batches, wrapping a single batch in a list.

    An array, a mapping and a tuple of arrays are single batches, and so is whatever has the
    structure of the example.
    """
    if batches is None or isinstance(batches, str) or callable(batches):
        raise ValueError(
            f"{caller}: got a {type(batches).__name__}; expected a batch, or a list or a "
            "loader of batches."
        )
    structure: Any = jax.tree.structure(task.batch)
    is_single = (
        hasattr(batches, "dtype")
        or is_table(batches)
        or not isinstance(batches, Iterable)
        or (isinstance(batches, tuple) and all(hasattr(x, "dtype") for x in batches))
        or (isinstance(batches, list | tuple) and any(map(is_text, batches)))
        or (isinstance(batches, list | tuple) and structure == jax.tree.structure(batches))
    )
    # Loaders give [inputs, labels] for (inputs, labels); predict may get a list of inputs.
    if isinstance(batches, list) and caller != "predict":
        is_single |= structure == jax.tree.structure(tuple(batches))
    if is_single:
        return [batches]
    finite_batches.check_finite(caller, batches)
    return batches


def infer_sample_dims(task: Task, batch: PyTree) -> PyTree:
    """Infers ``sample_dims`` for a batch with only some of the example's arrays.

    ``sample_dims`` gives each array's batch dim, or None for an array that all examples share.
    Arrays are matched with the example batch by path, or else by rank.
    """
    dims = resolve_sample_dims("predict", task.batch, task.sample_dims)
    known = list(zip(leaves_with_paths(task.batch), dims, strict=True))

    def find_dim(path: str, x: Any) -> int | None:
        named = {dim for (other, _), dim in known if other == path}
        candidates = named or {dim for (_, other), dim in known if other.ndim == x.ndim}
        # jdml inferred the task's dims, so other arrays keep the user's `sample_dims=0`.
        if task.has_static_fields and not named:
            return 0
        if len(candidates) != 1:
            raise ValueError(
                f"predict: sample_dims does not say where the samples of {path!r}, of shape "
                f"{x.shape}, are. Pass it under the name that it has in the example batch."
            )
        return candidates.pop()

    flat = [find_dim(path, x) for path, x in leaves_with_paths(batch)]
    return jax.tree.unflatten(jax.tree.structure(batch), flat)
