"""Mini-batches of sequences: windows of a corpus, shuffled and placed on the mesh.

A sample is a window of ``seq_len + 1`` tokens; windows start every ``seq_len`` tokens, so that each
token is predicted once per epoch. There is no prefetch thread: preparing a batch of 32 × 128 tokens
takes 25 µs, and the host does it while the devices compute the previous step.
"""

import functools
import hashlib
import itertools
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
import numpy.typing as npt

from jdml.partition.samples import Sampler, check_state, permutation
from jdml.partition.tokens import RemoteTokens, check_ids
from jdml.text.corpus import Corpus

Batch = dict[str, Any]


class Order(NamedTuple):
    """The identity of an endless order of samples, which islands use to split shared data.

    Islands are independent machines or clusters that train one model together.
    A position in the order counts samples, so it does not depend on the batch size.

    Attributes:
      corpus: A digest of the data.
      name: A digest of the data and of all else that decides which sample is at a position.
      num_samples: The number of sequences or documents in the data.
      epoch: The number of positions after which every sample has occurred.
    """

    corpus: str
    name: str
    num_samples: int
    epoch: int

    @classmethod
    def of(cls, data: Any, shuffling: Any, num_samples: int, epoch: int) -> Order:
        """The order for JSON values that identify the data and its shuffling."""
        return cls(_digest(data), _digest([data, shuffling]), num_samples, epoch)


def _digest(value: Any) -> str:
    return hashlib.blake2b(json.dumps(value).encode(), digest_size=8).hexdigest()


class Batches(Iterator[Batch]):
    """Endless iterator of batches ``{"inputs", "targets"}``, int32 ``[batch, seq_len]``.

    The targets are the inputs shifted by one token.

    Args:
      corpus: The tokens from which the sequences are taken.
      batch: Number of sequences of the global batch.
      seq_len: Length of the model's input sequences, in tokens.
      seed: Seed of the random order.
      sharding: Sharding of the global arrays, such as ``NamedSharding(mesh,
        PartitionSpec("data"))``. Each process prepares only the rows of its own devices. Without a
        sharding, batches are NumPy arrays with all rows.
      shuffle: Whether to shuffle the windows; ``False`` keeps the order of the corpus.
      repeat: Whether a corpus that is shorter than one batch is repeated to fill it, instead of
        being rejected. ``one_epoch(padded=True)`` gives the repetitions the weight 0.

    Raises:
      ValueError: the corpus is shorter than one sequence or one batch, or the sharding does not
        divide the batch.
    """

    def __init__(
        self,
        corpus: Corpus,
        batch: int,
        seq_len: int,
        seed: int = 0,
        *,
        sharding: jax.sharding.Sharding | None = None,
        shuffle: bool = True,
        repeat: bool = False,
    ) -> None:
        if seq_len < 1:
            raise ValueError(f"seq_len must be at least 1, got {seq_len}.")
        num_tokens = corpus.tokens.size
        if num_tokens < seq_len + 1:
            raise ValueError(
                f"{corpus.name} has {num_tokens} tokens, but one sequence needs {seq_len + 1}; "
                "give a longer text or shorter sequences (--seq-len)."
            )
        num_windows = (num_tokens - 1) // seq_len
        if num_windows < batch and not repeat:
            raise ValueError(
                f"{corpus.name} has {num_tokens} tokens, which is {num_windows} sequences of "
                f"{seq_len}; one batch needs {batch}, or {batch * seq_len + 1} tokens. Give a "
                "longer text, a smaller batch (--batch) or shorter sequences (--seq-len)."
            )
        self.corpus = corpus
        self.seq_len = seq_len
        self.sharding = sharding
        self._placement = BatchPlacement(sharding, (batch, seq_len))
        rows = self._placement.rows
        self._num_windows = num_windows
        # With ``repeat``, sample indices past the last window wrap around in ``_batch``.
        num_samples = max(num_windows, batch)
        self._sampler = Sampler(num_samples, batch, seed, shuffle=shuffle, rows=rows)
        is_remote = isinstance(corpus.tokens, RemoteTokens)
        self._fingerprint = corpus.short_fingerprint() if is_remote else corpus.fingerprint()
        # Maps an epoch to its permutation. Two are cached, because positions near the end of one
        # epoch and the beginning of the next may alternate.
        self._shuffled = functools.lru_cache(2)(functools.partial(permutation, num_samples, seed))

    @property
    def step(self) -> int:
        """Number of batches returned so far."""
        return self._sampler.step

    @property
    def epoch(self) -> int:
        """Number of completed epochs."""
        return self._sampler.epoch

    @property
    def batches_per_epoch(self) -> int:
        """Number of batches in an epoch; remaining sequences that fill no batch are dropped."""
        return self._sampler.batches_per_epoch

    @property
    def tokens_per_batch(self) -> int:
        """Number of tokens that are predicted in a global batch."""
        return self._placement.shape[0] * self.seq_len

    def batch_at(self, step: int) -> Batch:
        """Returns batch number ``step`` and leaves the iterator's position as it is.

        Raises:
          ValueError: a token is outside the vocabulary.
        """
        return self._batch(self._sampler.batch_at(step), step)

    def _batch(self, samples: npt.NDArray[np.int64], step: int) -> Batch:
        windows = self.corpus.windows(samples % self._num_windows * self.seq_len, self.seq_len + 1)
        check_ids(windows, self.corpus.vocab_size, f"batch {step} of {self.corpus.name}")
        # A new array for each batch, because a device array may keep using the host's memory.
        return {
            "inputs": self._placement.place(windows[:, :-1].astype(np.int32)),
            "targets": self._placement.place(windows[:, 1:].astype(np.int32)),
        }

    def __next__(self) -> Batch:
        batch = self.batch_at(self.step)
        self._sampler.step += 1
        return batch

    def order(self) -> Order:
        """Returns the order of the sequences, which islands split among themselves."""
        sampler = self._sampler
        shuffling = [self.seq_len, sampler.seed, sampler.shuffle, sampler.state()["order"]]
        size = sampler.num_samples
        return Order.of(self.corpus.short_fingerprint(), shuffling, size, size)

    def samples_per_batch(self) -> float:
        """The number of sequences in a batch."""
        return self._sampler.batch

    def read(self, positions: Iterable[int] | None = None) -> tuple[Batch, list[int]]:
        """Returns a batch, and the positions of :meth:`order` that it consumed.

        Args:
          positions: An endless iterable whose first positions form the batch; :meth:`state` does
            not advance. By default the next batch is read, and the last batch of an epoch also
            consumes the dropped remainder.
        """
        sampler, epoch_size = self._sampler, self._sampler.num_samples
        if positions is None:
            epoch, number = divmod(self.step, self.batches_per_epoch)
            end = (
                epoch_size if number + 1 == self.batches_per_epoch else (number + 1) * sampler.batch
            )
            return next(self), [epoch * epoch_size + n for n in range(number * sampler.batch, end)]
        consumed = list(itertools.islice(positions, sampler.batch))
        local_positions = [divmod(consumed[row], epoch_size) for row in self._placement.rows]
        samples = [
            self._shuffled(epoch)[n] if sampler.shuffle else n for epoch, n in local_positions
        ]
        return self._batch(np.array(samples, np.int64), consumed[0] // sampler.batch), consumed

    def one_epoch(self, max_batches: int | None = None, *, padded: bool = False) -> Iterator[Batch]:
        """Yields the first epoch, or its first ``max_batches``, without advancing the iterator.

        Args:
          max_batches: Maximum number of batches.
          padded: Whether the leftover sequences form a last batch, padded with empty rows. All
            batches then have ``weights``, float32 ``[batch, seq_len]``, which are 0 in empty rows
            and must be passed to the loss.
        """
        sampler, batch_size = self._sampler, self._sampler.batch
        order = np.arange(sampler.num_samples)
        if sampler.shuffle:
            order = permutation(sampler.num_samples, sampler.seed, 0)
        # With padding, round up to include the incomplete last batch.
        num_batches = -(-order.size // batch_size) if padded else self.batches_per_epoch
        for step in range(num_batches if max_batches is None else min(num_batches, max_batches)):
            positions = step * batch_size + self._placement.rows
            samples = order[np.minimum(positions, order.size - 1)]
            batch = self._batch(samples, step)
            if padded:
                is_real = (positions < order.size) & (samples < self._num_windows)
                weights = np.outer(is_real, np.ones(self.seq_len, np.float32))
                batch["weights"] = self._placement.place(weights)
            yield batch

    def state(self) -> dict[str, Any]:
        """The position, with the settings that it depends on; JSON, equal on all processes."""
        return {**self._sampler.state(), "seq_len": self.seq_len, "corpus": self._fingerprint}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continues from a position that :meth:`state` returned.

        Raises:
          ValueError: the state belongs to another corpus, seed, batch size or sequence length. The
            message names each difference, and the position stays unchanged.
        """
        current = self.state()
        # The state may have been saved with the other kind of fingerprint (short or full).
        if state.get("corpus") != self._fingerprint:
            is_short = str(state.get("corpus")).startswith("short.")
            corpus = self.corpus
            current["corpus"] = corpus.short_fingerprint() if is_short else corpus.fingerprint()
        self._sampler.step = check_state(
            state,
            current,
            hint=(
                f"Resume with the saved values and the same text ({self.corpus.name}), or start a "
                "new run in another folder."
            ),
        )


class BatchPlacement:
    """Placement of int or float arrays ``[rows, seq_len]`` on the devices.

    Args:
      sharding: Sharding of the global arrays; None keeps NumPy arrays with all rows.
      shape: Shape of the global arrays.

    Attributes:
      rows: Indices of the rows that this process's devices hold.

    Raises:
      ValueError: the sharding does not divide the shape.
    """

    def __init__(self, sharding: jax.sharding.Sharding | None, shape: tuple[int, int]) -> None:
        self.sharding = sharding
        self.shape = shape
        self.rows, self._columns = _local_part(sharding, shape)

    def place(self, local: npt.NDArray[Any]) -> Any:
        """The global array from each process's rows; do not change ``local`` afterwards."""
        shape = (self.shape[0], local.shape[1])
        if shape == self.shape:
            local = local[:, self._columns]
        local = np.ascontiguousarray(local)
        if self.sharding is None:
            return local
        return jax.make_array_from_process_local_data(self.sharding, local, shape)


def _local_part(
    sharding: jax.sharding.Sharding | None, shape: tuple[int, int]
) -> tuple[npt.NDArray[np.int64], slice | npt.NDArray[np.int64]]:
    """Row and column indices of the global batch that this process's devices hold."""
    everything = np.arange(shape[0])
    if sharding is None:
        return everything, slice(None)
    try:
        sharding.shard_shape(shape)
    except ValueError as error:
        raise ValueError(
            f"a batch of shape {list(shape)} (rows, seq_len) cannot be sharded over {sharding}; "
            "make each dim a multiple of the mesh axes that shard it."
        ) from error
    if sharding.is_fully_addressable:
        return everything, slice(None)
    indices = sharding.addressable_devices_indices_map(shape).values()
    parts = [
        np.unique(np.concatenate([np.arange(n)[index[dim]] for index in indices if index]))
        for dim, n in enumerate(shape)
    ]
    return parts[0], parts[1]
