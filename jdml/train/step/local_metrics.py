"""Averages per-worker metrics on the host, using one message for many steps.

With ``local_steps=True``, workers do not communicate in every step, so each keeps its metrics.
``TrainStep.mean_metrics`` later calls this module to compute the same means as an ordinary step
(``jdml.step.build.gradients.worker_weighting``). If the loss returns a count, the means are
weighted by it. A process that has a device of every worker reads all values directly and sends
nothing.
"""

import base64
import functools
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import numpy.typing as npt
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import Metrics
from jdml.compiler.gradient_passes.differentiation import WorkerAxis
from jdml.runtime import sent_bytes
from jdml.sharding.batches.counts import split_count
from jdml.sharding.programs.byte_counting import count_bytes_over
from jdml.sharding.user_mesh.explicit import call_on_auto_axes
from jdml.train.step.consensus import group_devices, spans_processes
from jdml.train.step.function import UpdateFunction

Array = npt.NDArray[Any]


def fetch_local_shards(x: jax.Array) -> Array:
    """Copies an array to the host, with NaN for the elements that only other processes hold."""
    if x.is_fully_addressable or x.is_fully_replicated:
        return np.asarray(x)
    full = np.full(x.shape, np.nan, np.promote_types(x.dtype, np.float32))
    for shard in x.addressable_shards:
        full[shard.index] = shard.data
    return full


class LocalMetrics:
    """The per-worker metrics of consecutive calls, as far as this process holds them.

    There are two ways to their means, with bitwise equal results. :meth:`gather_means` runs an
    all-gather on the devices. Alternatively the caller sends the result of :meth:`encode` to all
    processes, which pass the texts to :meth:`decode_means`.

    Args:
      calls: What the step has returned, at least once.
      program: The step's program.
      steps_per_call: If above 1, each metric has a leading dim of this size.
    """

    def __init__(
        self, calls: Sequence[Metrics], program: UpdateFunction, steps_per_call: int
    ) -> None:
        self._mesh, self._config = program.config.mesh, program.config
        self._num_steps = len(calls) * steps_per_call
        join: Any = np.stack if steps_per_call == 1 else np.concatenate
        steps = jax.tree.map(lambda *xs: join([fetch_local_shards(x) for x in xs]), *calls)
        # All of these are [steps, workers, ...], except that a leaf whose flag is False has no
        # worker dim. Metrics with flags do not come from the loss, so the count has no bearing.
        metrics, counts = split_count(steps)
        flags = program.get_unweighted_metrics()
        weighted = {name: x for name, x in metrics.items() if name not in flags}
        self._unweighted = {name: x for name, x in metrics.items() if name in flags}
        if counts is not None:  # as in multiply_by_weight, a count of 0 turns even NaN into 0
            # Transposing puts the step and worker dims last, where the counts broadcast.
            weights = counts.T
            with np.errstate(all="ignore"):  # a loss may be infinite
                weighted = jax.tree.map(
                    lambda x: np.where(weights == 0, 0, _to_float(x).T * weights).T, weighted
                )
        per_worker = jax.tree.map(
            lambda x, flag: x if flag else None,
            self._unweighted,
            {name: flags[name] for name in self._unweighted},
        )
        leaves, self._structure = jax.tree.flatten((weighted, counts, per_worker))
        self._terms = [_to_float(x) for x in leaves]  # to be summed over the workers

    @functools.cached_property
    def _rows(self) -> Array:
        """All terms in one array, ``[workers, n]``."""
        rows = [x.swapaxes(0, 1).reshape(x.shape[1], -1) for x in self._terms]
        return np.concatenate(rows, axis=1)

    @property
    def nbytes(self) -> int:
        """The size of all workers' values, which is the same in every process."""
        return self._rows.nbytes

    def gather_means(self) -> tuple[list[dict[str, Any]], int]:
        """Returns the means of each step, and the bytes that each device sent for them."""
        mesh, workers = self._mesh, self._config.workers
        if not spans_processes(mesh, workers):
            with np.errstate(all="ignore"):
                return self._divide([x.sum(axis=1) for x in self._terms]), 0
        rows, sharding = self._rows, NamedSharding(mesh, PartitionSpec(workers))
        program, sent = _compile_all_gather(rows.shape, rows.dtype, sharding)
        sent_bytes.add(sent)
        placed = jax.make_array_from_callback(rows.shape, sharding, rows.__getitem__)
        return self._means_of(np.asarray(call_on_auto_axes(program, mesh, placed))), sent

    def encode(self) -> str:
        """Returns the values of the workers whose first device belongs to this process."""
        own = self._rows[_find_senders(self._mesh, self._config.workers) == jax.process_index()]
        return base64.b64encode(own.tobytes()).decode()

    def decode_means(self, texts: Sequence[str]) -> tuple[list[dict[str, Any]], int]:
        """Like :meth:`gather_means`, given the result of :meth:`encode` in every process."""
        rows, senders = np.empty_like(self._rows), _find_senders(self._mesh, self._config.workers)
        for rank, text in enumerate(texts):
            values = np.frombuffer(base64.b64decode(text), rows.dtype)
            rows[senders == rank] = values.reshape(-1, rows.shape[1])
        return self._means_of(rows), rows[1:].nbytes  # as much as an all-gather sends

    def _means_of(self, rows: Array) -> list[dict[str, Any]]:
        """Returns the means of each step, given the complete ``_rows``."""
        ends = np.cumsum([x[:, 0].size for x in self._terms])
        with np.errstate(all="ignore"):
            # `sum` would add in an order that depends on the number of steps.
            parts = np.split(functools.reduce(np.add, rows), ends[:-1])
            pairs = zip(parts, self._terms, strict=True)
            return self._divide([part.reshape(x[:, 0].shape) for part, x in pairs])

    def _divide(self, sums: list[Array]) -> list[dict[str, Any]]:
        """Returns the means of each step, given each term's sum over the workers."""
        weighted, total, per_worker = jax.tree.unflatten(self._structure, sums)
        num_workers = np.float32(self._config.num_workers)
        total = num_workers if total is None else np.where(total == 0, np.float32(1), total)
        means = jax.tree.map(lambda x: (x.T / total).T, weighted) | jax.tree.map(
            lambda x, sums: x if sums is None else sums / num_workers, self._unweighted, per_worker
        )
        if self._config.skip_not_finite:  # a step counts as skipped if any worker skipped it
            means["skipped"] = np.ceil(means["skipped"])
        leaves, structure = jax.tree.flatten(means)
        steps = range(self._num_steps)
        return [jax.tree.unflatten(structure, [x[i] for x in leaves]) for i in steps]


def _to_float(x: Array) -> Array:
    return x if x.dtype == np.float64 else x.astype(np.float32)


@functools.cache
def _find_senders(mesh: Mesh, workers: WorkerAxis) -> Array:
    """Returns for each worker the rank of the process that has its first device."""
    return np.array([device.process_index for device in group_devices(mesh, workers)[:, 0]])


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
    return program, count_bytes_over(mesh.axis_names, program, mesh)
