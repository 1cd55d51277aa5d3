"""Shuffled mini-batches from a stream that does not fit into memory."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import scipy.sparse

from jdml.partition.divisions import shuffle_worker_samples
from jdml.partition.samples import check_state, permutation
from jdml.partition.sources.libsvm import Examples
from jdml.partition.sources.stream import Stream, read_ahead


class StreamBatches:
    """An endless iterator over shuffled mini-batches of a stream.

    An epoch contains each row at most once; ``num_rows % batch`` rows are left out. It reads the
    chunks in random order and shuffles the rows of ``shuffle_chunks`` chunks together, so that a
    batch mixes rows from different places in the file. If the file is sorted by label, use more
    chunks or smaller ones. The order depends on (seed, epoch) alone. A resumed run reads the
    current group of chunks again, but not the data before it.

    Args:
      stream: The rows.
      batch: Number of rows in a batch.
      seed: ``0 <= seed < 2**64``.
      shuffle_chunks: Number of chunks that are shuffled together and held in memory; one more chunk
        is read ahead.

    Attributes:
      step: Number of batches returned so far.

    Raises:
      ValueError: the stream has fewer rows than a batch, or an argument is out of range.
    """

    def __init__(
        self, stream: Stream, batch: int, seed: int = 0, *, shuffle_chunks: int = 8
    ) -> None:
        if not 1 <= batch <= stream.shape[0]:
            raise ValueError(
                f"StreamBatches(batch={batch}): expected 1 to {stream.shape[0]}, the number of "
                f"rows of {stream.name}."
            )
        if shuffle_chunks < 1 or not 0 <= seed < 2**64:
            raise ValueError(
                f"StreamBatches(seed={seed}, shuffle_chunks={shuffle_chunks}): expected a seed of "
                "0 .. 2**64 - 1 and at least one chunk."
            )
        self.stream, self.batch, self.seed = stream, int(batch), int(seed)
        self.shuffle_chunks = int(shuffle_chunks)
        self.step = 0
        # The remaining batches of the current epoch; None until next() builds them from self.step.
        self._coming: Iterator[Examples] | None = None

    @property
    def batches_per_epoch(self) -> int:
        """Full batches in one epoch."""
        return self.stream.shape[0] // self.batch

    @property
    def epoch(self) -> int:
        """Epochs completed."""
        return self.step // self.batches_per_epoch

    def __iter__(self) -> Iterator[Examples]:
        return self

    def __next__(self) -> Examples:
        """Returns ``(rows [batch, num_features], labels [batch])`` as writable copies."""
        epoch, k = divmod(self.step, self.batches_per_epoch)
        if self._coming is None or k == 0:
            self._coming = self._iterate_epoch(epoch, k)
        batch = next(self._coming)
        self.step += 1
        return batch

    def state(self) -> dict[str, Any]:
        """Returns the position and its settings; the data is identified only by its size."""
        return {
            "step": self.step,
            "seed": self.seed,
            "num_rows": self.stream.shape[0],
            "num_chunks": self.stream.num_chunks,
            "batch": self.batch,
            "shuffle_chunks": self.shuffle_chunks,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Moves to a saved position.

        Raises:
          ValueError: the state was saved with other settings. The message lists each difference,
            and the position does not change.
        """
        self.step = check_state(
            state, self.state(), hint="Resume with the saved values, or start a new run."
        )
        self._coming = None

    def _iterate_epoch(self, epoch: int, first: int) -> Iterator[Examples]:
        """Yields the epoch's batches, starting at batch number ``first``."""
        order = permutation(self.stream.num_chunks, self.seed, epoch)
        sizes = np.diff(self.stream.starts)
        groups = np.split(order, np.arange(self.shuffle_chunks, len(order), self.shuffle_chunks))
        ends = np.cumsum([sizes[group].sum() for group in groups])
        # Find the group that holds the next row, and the number of its rows already used.
        rows_consumed = first * self.batch
        start = int(np.searchsorted(ends, rows_consumed, side="right"))
        skip = rows_consumed - (int(ends[start - 1]) if start else 0)
        return _iterate_shuffled(self.stream, groups, start, skip, self.batch, (self.seed, epoch))


def _iterate_shuffled(
    stream: Stream,
    groups: Sequence[np.ndarray],
    start: int,
    skip: int,
    batch: int,
    key: tuple[int, int],
) -> Iterator[Examples]:
    """Yields batches from group ``start`` on, without the first ``skip`` rows of that group.

    A group holds the indices of chunks that are shuffled together. This generator is not a method,
    because a reference cycle with ``self`` would keep the chunks alive until the next garbage
    collection.
    """
    chunks = read_ahead(stream, np.concatenate(groups[start:]).tolist())
    # The rows collected for the next batch, which may span several groups.
    pending: list[Examples] = []
    for group_index in range(start, len(groups)):
        examples = _concatenate_examples([Examples(*next(chunks)[:2]) for _ in groups[group_index]])
        order = shuffle_worker_samples(np.arange(len(examples.labels)), *key, group_index)[skip:]
        skip = 0
        while len(order):
            missing = batch - sum(len(x.labels) for x in pending)
            taken, order = order[:missing], order[missing:]
            pending.append(Examples(examples.rows[taken], examples.labels[taken]))
            if len(taken) == missing:
                yield _concatenate_examples(pending)
                pending = []


def _concatenate_examples(parts: list[Examples]) -> Examples:
    if len(parts) == 1:
        return parts[0]
    labels = np.concatenate([part.labels for part in parts])
    if scipy.sparse.issparse(parts[0].rows):
        return Examples(scipy.sparse.vstack([p.rows for p in parts], format="csr"), labels)
    return Examples(np.concatenate([part.rows for part in parts]), labels)
