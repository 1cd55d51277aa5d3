"""Mini-batches of sample indices: one random permutation of the samples per epoch.

The permutation depends on (seed, epoch) alone, so the state of a sampler is a single number: how
many batches it has returned. A run can therefore resume exactly from any step, on any number of
processes: every process computes the same global batch and keeps its local slice.

An epoch has ``num_samples // batch`` batches, and no sample occurs twice in it. The last
``num_samples % batch`` samples of a permutation are dropped; the next epoch drops others. The
permutation of the current epoch is held in memory, 8 bytes per sample.
"""

import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

Indices = npt.NDArray[np.int64]

# A permutation of this many samples is enough to detect a NumPy version that shuffles differently.
_NUM_FINGERPRINTED = 1000


def permutation(num_samples: int, seed: int, epoch: int) -> Indices:
    """Returns one epoch's sample order, int64 ``[num_samples]``, keyed by (seed, epoch)."""
    key = np.array([seed, epoch], dtype=np.uint64)
    return np.random.Generator(np.random.Philox(key=key)).permutation(num_samples)


def generator(seed: int, epoch: int, worker: int) -> np.random.Generator:
    """Returns a random generator for one worker in one epoch: Philox keyed by (seed, epoch).

    Each worker starts at a different counter, and so does :func:`permutation`, so that their random
    numbers do not overlap.
    """
    key = np.array([seed, epoch], dtype=np.uint64)
    counter = np.array([0, 0, 0, worker + 1], dtype=np.uint64)
    return np.random.Generator(np.random.Philox(key=key, counter=counter))


class Sampler:
    """Endless batches of sample indices: deterministic, resumable, each sample once per epoch.

    Batch ``s`` is ``permutation(num_samples, seed, epoch)[k * batch : (k + 1) * batch]`` with
    ``epoch, k = divmod(s, num_samples // batch)``.

    Args:
      num_samples: Number of samples in the data set.
      batch: The global batch size.
      seed: Seed of the order, ``0 <= seed < 2**64``.
      shuffle: ``False`` returns the samples in the order of the data set in every epoch.
      rows: The positions in the global batch that this process keeps, as a slice or as indices. The
        default is all positions.

    Raises:
      ValueError: no full batch fits into an epoch, or an argument is out of range.
    """

    def __init__(
        self,
        num_samples: int,
        batch: int,
        seed: int = 0,
        *,
        shuffle: bool = True,
        rows: slice | Sequence[int] | Indices | None = None,
    ) -> None:
        if batch < 1:
            raise ValueError(f"batch must be at least 1, got {batch}.")
        if num_samples < batch:
            raise ValueError(
                f"{num_samples} samples do not fill one batch of {batch}; "
                f"use a batch of at most {num_samples}, or more data."
            )
        if not 0 <= seed < 2**64:
            raise ValueError(f"seed must lie in 0 .. 2**64 - 1, got {seed}.")
        self.num_samples = int(num_samples)
        self.batch = int(batch)
        self.seed = int(seed)
        self.shuffle = shuffle
        self.step = 0
        self._rows = slice(None) if rows is None else rows
        # A cache of the most recently used epoch and its permutation.
        self._epoch = -1
        self._order: Indices = np.arange(0, dtype=np.int64)

    @property
    def batches_per_epoch(self) -> int:
        """Full batches in one epoch; the remainder is dropped."""
        return self.num_samples // self.batch

    @property
    def epoch(self) -> int:
        """Epochs completed."""
        return self.step // self.batches_per_epoch

    def batch_at(self, step: int) -> Indices:
        """Returns this process's sample indices of batch ``step``, without advancing."""
        if step < 0:
            raise ValueError(f"batches are counted from 0, got step {step}.")
        epoch, k = divmod(step, self.batches_per_epoch)
        if epoch != self._epoch:
            self._order = (
                permutation(self.num_samples, self.seed, epoch)
                if self.shuffle
                else np.arange(self.num_samples, dtype=np.int64)
            )
            self._epoch = epoch
        return self._order[k * self.batch : (k + 1) * self.batch][self._rows]

    def __iter__(self) -> Iterator[Indices]:
        return self

    def __next__(self) -> Indices:
        indices = self.batch_at(self.step)
        self.step += 1
        return indices

    def state(self) -> dict[str, int]:
        """Returns the position and its settings as JSON values, identical on all processes."""
        first = permutation(min(self.num_samples, _NUM_FINGERPRINTED), self.seed, 0)
        return {
            "step": self.step,
            "seed": self.seed,
            "num_samples": self.num_samples,
            "batch": self.batch,
            "shuffle": int(self.shuffle),
            "order": zlib.crc32(first.astype("<i8").tobytes()),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Moves to a saved position.

        Raises:
          ValueError: the state was saved with other data, or with another seed, batch size or
            order. The message lists each difference, and the position does not change.
        """
        self.step = check_state(state, self.state(), hint=_HINT)


_HINT = (
    "The saved position does not apply to these values. Resume with the saved values, or start a "
    "new run; 'order' differs if this version of NumPy draws another permutation than the one that "
    "saved."
)


def check_state(saved: Mapping[str, Any], current: Mapping[str, Any], hint: str) -> int:
    """Returns the saved step if all other entries of ``saved`` equal those of ``current``.

    Raises:
      ValueError: entries differ; the message lists every key that is missing, unknown or different,
        with both values.
    """
    differences = [
        f"{key}: saved {saved.get(key, '(nothing)')!r}, here {current.get(key, '(nothing)')!r}"
        for key in sorted({*saved, *current})
        if key != "step" and (key not in saved or key not in current or saved[key] != current[key])
    ]
    step = saved.get("step")
    if isinstance(step, bool) or not isinstance(step, int) or step < 0:
        differences.append(f"step: saved {step!r}, which is not a number of batches")
    if differences:
        raise ValueError(
            "the saved state of the data does not fit: " + "; ".join(differences) + f". {hint}"
        )
    assert isinstance(step, int)
    return step
