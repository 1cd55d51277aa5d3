"""A data source that draws each worker's batches from a fixed data set of arrays."""

import zlib
from collections.abc import Sequence
from typing import Any, Literal

import jax
import numpy as np
from jax.sharding import Mesh

from jdml._checks import check_choice, check_number
from jdml.partition.divisions import Indices, check_partition_args, shuffle_worker_samples
from jdml.partition.samples import generator, permutation
from jdml.partition.sources.base import Batch, PlacedBatches

Draws = Literal["replacement", "global", "local", "in order"]
_DRAWS: tuple[Draws, ...] = ("replacement", "global", "local", "in order")


class Offline:
    """A source of batches from arrays in memory or memory-mapped files.

    The rows of a batch depend on (seed, worker, step) alone. ``draws`` selects how worker k
    samples:

    | draws | worker k's batches |
    |---|---|
    | ``"replacement"`` | uniform with replacement, from its shard or from all samples |
    | ``"global"`` | its shard of a permutation of all samples, which is new in each epoch |
    | ``"local"`` | its fixed shard, shuffled in each epoch |
    | ``"in order"`` | its fixed shard, in the order of the data |

    Only the rows of a batch are copied and placed on devices, not the whole arrays. In-order
    batches of contiguous shards are views and need no copy. Threads can share one source. Processes
    can share the data if they memory-map it (:class:`~jdml.partition.sources.npy.SharedArrays`,
    ``np.load(…, mmap_mode="r")``). ``"global"`` and ``"local"`` also store the order of the current
    epoch, 8 bytes per sample.

    Args:
      data: A pytree of arrays with samples along dim 0. Memory-mapped arrays work as well, and so
        do SciPy's CSR arrays, for threads but not on a mesh.
      batch: Number of samples per worker and step.
      num_workers: Number of workers. With ``"replacement"`` and without ``parts``, each worker
        draws from all the data (computation parallelism).
      seed: ``0 <= seed < 2**64``.
      draws: The sampling scheme; see the table above.
      parts: For each worker the indices of its samples, for example from a function of
        ``jdml.partition``. By default each worker has all samples for ``"replacement"``, and
        otherwise a contiguous shard of equal size: of a permutation for ``"local"``, of the data
        for ``"in order"``.

    Raises:
      ValueError: the arrays have different lengths, there are more workers than samples, or
        ``parts`` has invalid indices or a shard smaller than a batch.
    """

    def __init__(
        self,
        data: Any,
        batch: int,
        num_workers: int = 1,
        seed: int = 0,
        *,
        draws: Draws = "global",
        parts: Sequence[Indices] | None = None,
    ) -> None:
        self.data, self.batch, self.num_workers = data, int(batch), int(num_workers)
        self.seed, self.draws = int(seed), draws
        self.num_samples = _num_samples(data)
        check_choice("Offline", "draws", draws, _DRAWS)
        check_partition_args("Offline", "samples", self.num_samples, num_workers, self.seed)
        check_number("Offline", "batch", batch, least=1)
        self.parts = None if parts is None else self._validate_parts(parts)
        self.batches_per_epoch = self._min_worker_samples() // self.batch
        """Number of batches of a worker in an epoch; an incomplete last batch is dropped."""
        if not self.batches_per_epoch and draws != "replacement":
            raise ValueError(
                f"Offline: a worker has only {self._min_worker_samples()} samples, less than a "
                f"batch of {batch}; use a smaller batch or fewer workers."
            )
        # The checksum lets a resumed run detect that the shards have changed.
        self._fixed = zlib.crc32(b"".join(np.asarray(p, "<i8").tobytes() for p in self.parts or ()))
        # Each worker caches its (epoch, order), because threads may be in different epochs.
        self._orders: list[tuple[int, Indices | slice]] = [(-1, slice(0))] * self.num_workers

    def __call__(self, worker: int, step: int) -> Batch:
        """Returns the batch of this worker at this step, as NumPy arrays."""
        rows = self.rows(worker, step)
        return jax.tree.map(lambda x: x[rows], self.data)

    def rows(self, worker: int, step: int) -> Indices | slice:
        """Returns the batch's sample indices: int64 ``[batch]``, or a slice if consecutive.

        Raises:
          ValueError: there is no such worker, or the step is negative.
        """
        if not 0 <= worker < self.num_workers or step < 0:
            raise ValueError(
                f"Offline: worker {worker}, step {step}; expected a worker of 0 .. "
                f"{self.num_workers - 1} and a step >= 0."
            )
        if self.draws == "replacement":
            random = generator(self.seed, int(step), int(worker))
            if self.parts is None:
                return random.integers(self.num_samples, size=self.batch)
            shard = self.parts[worker]
            return shard[random.integers(len(shard), size=self.batch)]
        epoch, k = divmod(int(step), self.batches_per_epoch)
        cached_epoch, order = self._orders[worker]
        if cached_epoch != epoch:
            order = self._make_epoch_order(worker, epoch)
            self._orders[worker] = (epoch, order)
        if isinstance(order, slice):
            start = order.start + k * self.batch
            return slice(start, start + self.batch)
        return order[k * self.batch : (k + 1) * self.batch]

    def batches(self, mesh: Mesh, workers: str | tuple[str, ...] = "data") -> PlacedBatches:
        """Returns an endless iterator over global batches of ``num_workers * batch`` samples.

        Raises:
          ValueError: the mesh has another number of workers.
        """
        placed = PlacedBatches(self, mesh, workers)
        if placed.num_workers != self.num_workers:
            raise ValueError(
                f"batches: the mesh has {placed.num_workers} workers along {placed.axes}, but the "
                f"source has {self.num_workers}; the numbers must be equal."
            )
        return placed

    def drawn_for(self, num_workers: int) -> Offline:
        """Returns a source for another number of workers with the same size of the global batch.

        Returns this source if that number does not divide the global batch, or if ``parts`` was
        given.
        """
        batch, rest = divmod(self.batch * self.num_workers, num_workers)
        if num_workers == self.num_workers or rest or self.parts is not None:
            return self
        return Offline(self.data, batch, num_workers, self.seed, draws=self.draws)

    def state(self) -> dict[str, Any]:
        """Returns the settings that determine the batches, excluding the contents of the data."""
        return {
            "source": "offline",
            "num_samples": self.num_samples,
            "batch": self.batch,
            "seed": self.seed,
            "draws": self.draws,
            "parts": self._fixed,
        }

    def _make_epoch_order(self, worker: int, epoch: int) -> Indices | slice:
        """Returns the indices of the worker's samples, in the order of the epoch."""
        if self.draws == "in order" and self.parts is not None:
            shard = self.parts[worker]
            is_contiguous = shard[-1] - shard[0] == len(shard) - 1 and np.all(np.diff(shard) == 1)
            return slice(int(shard[0]), int(shard[-1]) + 1) if is_contiguous else shard
        if self.draws == "local" and self.parts is not None:
            return shuffle_worker_samples(self.parts[worker], self.seed, epoch, worker)
        per_worker, remainder = divmod(self.num_samples, self.num_workers)
        start = worker * per_worker + min(worker, remainder)
        worker_slice = slice(start, start + per_worker + (worker < remainder))
        if self.draws == "in order":
            return worker_slice
        # This equals the worker's shard from shuffle_split, without computing the other shards.
        is_global = self.draws == "global"
        order = permutation(self.num_samples, self.seed, epoch if is_global else 0)
        shard = order[worker_slice].copy()
        return (
            shard
            if is_global or not epoch
            else shuffle_worker_samples(shard, self.seed, epoch, worker)
        )

    def _min_worker_samples(self) -> int:
        if self.parts is not None:
            return min(map(len, self.parts))
        uses_all_samples = self.draws == "replacement"
        return self.num_samples if uses_all_samples else self.num_samples // self.num_workers

    def _validate_parts(self, parts: Sequence[Indices]) -> list[Indices]:
        if self.draws == "global":
            raise ValueError(
                'Offline: parts= does not work with draws="global", which exchanges samples '
                'between workers in every epoch; use "local", "in order" or "replacement".'
            )
        shards = [np.asarray(shard) for shard in parts]
        if len(shards) != self.num_workers:
            raise ValueError(f"Offline: {len(shards)} parts for {self.num_workers} workers.")
        for k, shard in enumerate(shards):
            if shard.ndim != 1 or not len(shard) or not np.issubdtype(shard.dtype, np.integer):
                raise ValueError(
                    f"Offline: part {k} is {shard.dtype}{list(shard.shape)}; expected the numbers "
                    "of at least one sample."
                )
            if np.min(shard) < 0 or np.max(shard) >= self.num_samples:
                raise ValueError(
                    f"Offline: part {k} has sample numbers from {np.min(shard)} to "
                    f"{np.max(shard)}; expected numbers from 0 to {self.num_samples - 1}."
                )
        return [shard.astype(np.int64) for shard in shards]


def _num_samples(data: Any) -> int:
    lengths = {
        jax.tree_util.keystr(path, simple=True, separator="/") or "data": np.shape(x)[:1]
        for path, x in jax.tree_util.tree_leaves_with_path(data)
    }
    if not lengths or () in lengths.values() or len(set(lengths.values())) > 1:
        sizes = {name: size[0] if size else "a scalar" for name, size in lengths.items()}
        raise ValueError(
            f"Offline: expected arrays with the same number of samples along dim 0, got {sizes}."
        )
    return int(next(iter(lengths.values()))[0])
