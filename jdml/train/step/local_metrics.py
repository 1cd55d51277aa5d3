"""Averages per-worker metrics on the host, using one all-gather for many steps.

With ``local_steps=True``, workers (data-parallel replicas) do not communicate in every step, so
each keeps its metrics. ``TrainStep.mean_metrics`` later calls this module to compute the same means
as an ordinary step (``loss/worker_weighting.py``). If the loss returns a *count* of examples or
tokens, the means are weighted by it. A process that has a device of every worker reads all values
directly and sends nothing.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import numpy.typing as npt
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.runtime import sent_bytes
from jdml.sharding import bytes_per_axis, collectives
from jdml.sharding.counts import split_count
from jdml.sharding.divisibility import count_shards
from jdml.sharding.explicit import call_on_auto_axes
from jdml.train.step.consensus import spans_processes
from jdml.train.step.validate import WorkerAxis

Array = npt.NDArray[Any]


def fetch_local_shards(x: jax.Array) -> Array:
    """Copies an array to the host, with NaN for the elements that only other processes hold."""
    if x.is_fully_addressable or x.is_fully_replicated:
        return np.asarray(x)
    full = np.full(x.shape, np.nan, np.promote_types(x.dtype, np.float32))
    for shard in x.addressable_shards:
        full[shard.index] = shard.data
    return full


def mean_over_workers(
    metrics: dict[str, Any], unweighted_flags: dict[str, PyTree], mesh: Mesh, workers: WorkerAxis
) -> tuple[dict[str, Any], int]:
    """Returns the mean metrics, ``[steps, ...]``, and the bytes that each device sent for them.

    Args:
      metrics: Results of :func:`fetch_local_shards`, ``[steps, workers, ...]``, with or without a
        count.
      unweighted_flags: A tree of flags for each metric that does not come from the loss, and is
        therefore not weighted by the count. A leaf whose flag is False has no worker dim, and is
        returned unchanged.
      mesh: The step's mesh.
      workers: Its worker axis or axes.
    """
    metrics, counts = split_count(metrics)
    weighted = {name: x for name, x in metrics.items() if name not in unweighted_flags}
    unweighted = {name: x for name, x in metrics.items() if name in unweighted_flags}
    flags = {name: unweighted_flags[name] for name in unweighted}
    with np.errstate(all="ignore"):  # a loss may be infinite
        if counts is not None:  # as in multiply_by_weight, a count of 0 turns even NaN into 0
            # Transposing puts the step and worker dims last, where the counts broadcast.
            weights = counts.T
            weighted = jax.tree.map(
                lambda x: np.where(weights == 0, 0, _to_float(x).T * weights).T, weighted
            )
        per_worker = jax.tree.map(lambda x, flag: x if flag else None, unweighted, flags)
        (weighted, total, per_worker), sent = _sum_over_workers(
            (weighted, counts, per_worker), mesh, workers
        )
        num_workers = np.float32(count_shards(workers, mesh))
        total = num_workers if total is None else np.where(total == 0, np.float32(1), total)
        weighted = jax.tree.map(lambda x: (x.T / total).T, weighted)
    unweighted = jax.tree.map(
        lambda x, sums: x if sums is None else sums / num_workers, unweighted, per_worker
    )
    return weighted | unweighted, sent


def _to_float(x: Array) -> Array:
    return x if x.dtype == np.float64 else x.astype(np.float32)


def _sum_over_workers(tree: PyTree, mesh: Mesh, workers: WorkerAxis) -> tuple[PyTree, int]:
    """Returns each leaf's sum over dim 1 (the workers), and the bytes that each device sent."""
    leaves, treedef = jax.tree.flatten(jax.tree.map(_to_float, tree))
    if not spans_processes(mesh, workers):
        return jax.tree.unflatten(treedef, [x.sum(axis=1) for x in leaves]), 0
    # Pack all leaves into one [workers, n] array, gather it, sum it on the host, and unpack it.
    rows = [x.swapaxes(0, 1).reshape(x.shape[1], -1) for x in leaves]
    joined, sharding = np.concatenate(rows, axis=1), NamedSharding(mesh, PartitionSpec(workers))
    program, sent = _compile_all_gather(joined.shape, joined.dtype, sharding)
    sent_bytes.add(sent)
    placed = jax.make_array_from_callback(joined.shape, sharding, joined.__getitem__)
    summed = np.asarray(call_on_auto_axes(program, mesh, placed)).sum(axis=0)
    parts = np.split(summed, np.cumsum([row.shape[1] for row in rows])[:-1])
    sums = [part.reshape(len(x), *x.shape[2:]) for part, x in zip(parts, leaves, strict=True)]
    return jax.tree.unflatten(treedef, sums), sent


@functools.cache
def _compile_all_gather(
    shape: Sequence[int], dtype: Any, sharding: NamedSharding
) -> tuple[Any, int]:
    """Returns a compiled all-gather over dim 0, and the bytes that each device sends in it.

    For so few bytes only latency matters, and an all-reduce would incur it twice as often.
    """
    mesh: Any = sharding.mesh
    gather = jax.jit(lambda x: x, out_shardings=NamedSharding(mesh, PartitionSpec()))
    rows = jax.ShapeDtypeStruct(shape, dtype, sharding=sharding)
    program = call_on_auto_axes(gather.lower, mesh, rows).compile()
    return program, sum(bytes_per_axis(collectives(program, mesh)).values())
