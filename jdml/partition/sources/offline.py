"""Offline data: batches of rows from arrays that exist before training."""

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
    | ``"replacement"`` | uniform with replacement, from its part or from all samples |
    | ``"global"`` | its part of a permutation of all samples, which is new in each epoch |
    | ``"local"`` | its own fixed part, shuffled in each epoch |
    | ``"in order"`` | its own fixed part, in the order of the data |

    Only the rows of a batch are copied and placed on devices, not the whole arrays. In-order
    batches of contiguous parts are views and need no copy. Threads can share one source. Processes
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
      draws: One of the table's rows.
      parts: For each worker the indices of its samples, for example from a function of
        ``jdml.partition``. By default each worker has all samples for ``"replacement"``, and
        otherwise a contiguous part of equal size: of a permutation for ``"local"``, of the data
        for ``"in order"``.

    Raises:
      ValueError: the arrays have different lengths, there are more workers than samples, or
        ``parts`` has invalid indices or a part smaller than a batch.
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
                f"Offline: a worker has only {self._min_worker_samples()} samples, less than a batch of "
                f"{batch}; use a smaller batch or fewer workers."
            )
        self._fixed = zlib.crc32(b"".join(np.asarray(p, "<i8").tobytes() for p in self.parts or ()))
        # One entry per worker, because threads of different workers may be in different epochs.
        self._orders: list[tuple[int, Indices | slice]] = [(-1, slice(0))] * self.num_workers

    def __call__(self, worker: int, step: int) -> Batch:
        """The batch of this worker at this step, as NumPy arrays."""
        rows = self.rows(worker, step)
        return jax.tree.map(lambda x: x[rows], self.data)

    def rows(self, worker: int, step: int) -> Indices | slice:
        """Indices of the batch's samples: int64 ``[batch]``, or a slice if they are consecutive.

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
            part = self.parts[worker]
            return part[random.integers(len(part), size=self.batch)]
        epoch, k = divmod(int(step), self.batches_per_epoch)
        found, order = self._orders[worker]
        if found != epoch:
            order = self._make_epoch_order(worker, epoch)
            self._orders[worker] = (epoch, order)
        if isinstance(order, slice):
            start = order.start + k * self.batch
            return slice(start, start + self.batch)
        return order[k * self.batch : (k + 1) * self.batch]

    def batches(self, mesh: Mesh, workers: str | tuple[str, ...] = "data") -> PlacedBatches:
        """An endless iterator over global batches of ``num_workers * batch`` samples.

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

    def drawn_for(self, num_workers: int) -> "Offline":
        """Returns a source for another number of workers with the same size of the global batch.

        Returns this source if that number does not divide the global batch, or if ``parts`` was
        given.
        """
        batch, rest = divmod(self.batch * self.num_workers, num_workers)
        if num_workers == self.num_workers or rest or self.parts is not None:
            return self
        return Offline(self.data, batch, num_workers, self.seed, draws=self.draws)

    def state(self) -> dict[str, Any]:
        """The settings that determine the batches; the contents of the data are not compared."""
        return {
            "source": "offline",
            "num_samples": self.num_samples,
            "batch": self.batch,
            "seed": self.seed,
            "draws": self.draws,
            "parts": self._fixed,
        }

    def _make_epoch_order(self, worker: int, epoch: int) -> Indices | slice:
        """Indices of the worker's samples, in the order of the epoch."""
        if self.draws == "in order" and self.parts is not None:
            part = self.parts[worker]
            neighbours = part[-1] - part[0] == len(part) - 1 and np.all(np.diff(part) == 1)
            return slice(int(part[0]), int(part[-1]) + 1) if neighbours else part
        if self.draws == "local" and self.parts is not None:
            return shuffle_worker_samples(self.parts[worker], self.seed, epoch, worker)
        share, more = divmod(self.num_samples, self.num_workers)
        start = worker * share + min(worker, more)
        mine = slice(start, start + share + (worker < more))
        if self.draws == "in order":
            return mine
        # Equals this worker's part of shuffle_split, without computing the other parts.
        moves = self.draws == "global"
        part = permutation(self.num_samples, self.seed, epoch if moves else 0)[mine].copy()
        return (
            part if moves or not epoch else shuffle_worker_samples(part, self.seed, epoch, worker)
        )

    def _min_worker_samples(self) -> int:
        if self.parts is not None:
            return min(map(len, self.parts))
        whole = self.draws == "replacement"
        return self.num_samples if whole else self.num_samples // self.num_workers

    def _validate_parts(self, parts: Sequence[Indices]) -> list[Indices]:
        if self.draws == "global":
            raise ValueError(
                'Offline: parts= does not work with draws="global", which exchanges samples '
                'between workers in every epoch; use "local", "in order" or "replacement".'
            )
        found = [np.asarray(part) for part in parts]
        if len(found) != self.num_workers:
            raise ValueError(f"Offline: {len(found)} parts for {self.num_workers} workers.")
        for k, part in enumerate(found):
            if part.ndim != 1 or not len(part) or not np.issubdtype(part.dtype, np.integer):
                raise ValueError(
                    f"Offline: part {k} is {part.dtype}{list(part.shape)}; expected the numbers of "
                    "at least one sample."
                )
            if np.min(part) < 0 or np.max(part) >= self.num_samples:
                raise ValueError(
                    f"Offline: part {k} has sample numbers from {np.min(part)} to {np.max(part)}; "
                    f"expected numbers from 0 to {self.num_samples - 1}."
                )
        return [part.astype(np.int64) for part in found]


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
