"""Averages the metrics that local steps leave on each worker, for many steps in one all-gather.

The means are those of an ordinary step (``shares.py``), computed on the host. A process that holds
a device of every worker reads all values itself, and sends nothing.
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
    """The array on the host, with NaN for the elements that only other processes hold."""
    if x.is_fully_addressable or x.is_fully_replicated:
        return np.asarray(x)
    whole = np.full(x.shape, np.nan, np.promote_types(x.dtype, np.float32))
    for shard in x.addressable_shards:
        whole[shard.index] = shard.data
    return whole


def mean_over_workers(
    metrics: dict[str, Any], unweighted_flags: dict[str, PyTree], mesh: Mesh, workers: WorkerAxis
) -> tuple[dict[str, Any], int]:
    """The metrics of the whole batch, ``[steps, ...]``, and the bytes that a device sent for them.

    Args:
      metrics: Results of :func:`own_part`, ``[steps, workers, ...]``, with or without a count.
      of_chain: For each metric that is not the loss function's, and therefore not weighed by the
        count, a tree of flags. A leaf whose flag is False has no worker dim, and is returned as is.
      mesh: The step's mesh.
      workers: Its worker axis or axes.
    """
    metrics, counts = split_count(metrics)
    weighed = {name: x for name, x in metrics.items() if name not in unweighted_flags}
    plain = {name: x for name, x in metrics.items() if name in unweighted_flags}
    flags = {name: unweighted_flags[name] for name in plain}
    with np.errstate(all="ignore"):  # a loss may be infinite
        if counts is not None:  # as in ``counts.times``, a count of 0 turns even NaN into 0
            by = counts.T
            weighed = jax.tree.map(lambda x: np.where(by == 0, 0, _to_float(x).T * by).T, weighed)
        own = jax.tree.map(lambda x, flag: x if flag else None, plain, flags)
        (weighed, total, own), sent = _sum_over_workers((weighed, counts, own), mesh, workers)
        num_workers = np.float32(count_shards(workers, mesh))
        total = num_workers if total is None else np.where(total == 0, np.float32(1), total)
        weighed = jax.tree.map(lambda x: (x.T / total).T, weighed)
    plain = jax.tree.map(lambda x, sums: x if sums is None else sums / num_workers, plain, own)
    return weighed | plain, sent


def _to_float(x: Array) -> Array:
    return x if x.dtype == np.float64 else x.astype(np.float32)


def _sum_over_workers(tree: PyTree, mesh: Mesh, workers: WorkerAxis) -> tuple[PyTree, int]:
    """The sums over dim 1, the workers', and the bytes that a device sent for them."""
    leaves, treedef = jax.tree.flatten(jax.tree.map(_to_float, tree))
    if not spans_processes(mesh, workers):
        return jax.tree.unflatten(treedef, [x.sum(axis=1) for x in leaves]), 0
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
    """The compiled gather of dim 0, and the bytes that a device sends in it.

    An all-reduce would wait for the link twice as often, and these few bytes cost only that time.
    """
    mesh: Any = sharding.mesh
    gather = jax.jit(lambda x: x, out_shardings=NamedSharding(mesh, PartitionSpec()))
    rows = jax.ShapeDtypeStruct(shape, dtype, sharding=sharding)
    program = call_on_auto_axes(gather.lower, mesh, rows).compile()
    return program, sum(bytes_per_axis(collectives(program, mesh)).values())
