"""Gathers the processes' own examples, and warns of evaluations that would mix them."""

import functools
import logging
from collections.abc import Iterable
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.runtime.warn import log_once_per_job
from jdml.sharding.multihost.arrays import axes_across_processes
from jdml.sharding.trees.divisibility import entry_to_axes

_log = logging.getLogger("jdml.sharding")


def gather_examples(local: Any, dim: int) -> np.ndarray:
    """Concatenates the arrays of all processes along ``dim``, in which their sizes may differ."""
    examples = np.moveaxis(np.asarray(local), dim, 0)
    with jax.set_mesh(None):
        # JAX gathers in the order of the devices, which need not be that of the ranks.
        header = np.array([jax.process_index(), len(examples)], np.int32)
        ranks, sizes = multihost_utils.process_allgather(header).T
        padded = np.zeros((sizes.max(), *examples.shape[1:]), examples.dtype)
        padded[: len(examples)] = examples
        gathered = multihost_utils.process_allgather(padded)
    joined = np.concatenate([gathered[i, : sizes[i]] for i in np.argsort(ranks)])
    return np.moveaxis(joined, 0, dim)


def warn_of_plain_evaluation(remedy: str, mesh: Mesh, weight_specs: Iterable[P]) -> None:
    """Warns once if weights are sharded across processes. Call it if these have local batches.

    JAX assumes that a host array is equal in all processes. Each would multiply its own examples by
    its shard of a weight, and the partial results of different examples would be combined.

    Args:
      remedy: The function that evaluates local batches correctly.
      mesh: The mesh of the weights.
      weight_specs: Their specs.
    """
    axes = {axis for spec in weight_specs for entry in spec for axis in entry_to_axes(entry)}
    if not axes.isdisjoint(axes_across_processes(mesh)):
        _warn_once(remedy)


@functools.cache
def _warn_once(remedy: str) -> None:
    log_once_per_job(
        _log,
        "jdml: the weights are sharded across processes, so calling the model on each process's "
        "own examples gives wrong results under jax.jit, nnx.jit or without jit. Evaluate with %s.",
        remedy,
    )
