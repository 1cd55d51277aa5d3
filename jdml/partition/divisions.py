"""Partitions samples across workers, returning one index set per worker.

The index sets are disjoint (except those of ``with_replacement``), and their sizes differ by at
most one, or their total weights are balanced. The result depends on the arguments alone. To give
workers different label distributions, use ``label_skew``; to get batches, use ``sources``.
"""

import numpy as np
import numpy.typing as npt

from jdml._checks import check_choice
from jdml.partition.samples import Indices, generator, permutation


def contiguous(
    num_samples: int, num_workers: int, weights: npt.ArrayLike | None = None
) -> list[Indices]:
    """Gives worker k the consecutive samples ``ends[k-1] .. ends[k] - 1``.

    Without weights, block sizes differ by at most one, and the first blocks are the larger ones.
    With weights of sum W, ``ends[k]`` is where the cumulative weight is nearest to ``k/K`` of W:
    every block weighs at most ``W/K + max(w)`` and has at least one sample.

    Args:
      num_samples: n.
      num_workers: 1 <= K <= n.
      weights: ``[num_samples]``, finite and >= 0: the cost of each sample, for example its number
        of non-zeros.

    Returns:
      For each worker the indices of its samples, int64, ascending.

    Raises:
      ValueError: there are more workers than samples, or the weights are invalid.
    """
    check_partition_args("contiguous", "samples", num_samples, num_workers)
    samples = np.arange(num_samples, dtype=np.int64)
    if weights is None:
        return np.array_split(samples, num_workers)
    cumulative = np.cumsum(validate_weights("contiguous", "samples", weights, num_samples))
    if not cumulative[-1]:
        return np.array_split(samples, num_workers)
    targets = cumulative[-1] * np.arange(1, num_workers) / num_workers
    # Find the sample at which the cumulative weight reaches each target, and split before or after
    # this sample, whichever is nearer to the target.
    boundaries = np.searchsorted(cumulative, targets, side="left")
    before = np.concatenate(([0.0], cumulative))[boundaries]
    is_after_nearer = cumulative[boundaries] - targets <= targets - before
    boundaries = np.where(is_after_nearer, boundaries + 1, boundaries)
    # Every worker gets at least one sample: make the boundaries strictly increasing from 1, and
    # then leave a sample for each later worker.
    k = np.arange(num_workers - 1)
    boundaries = np.maximum.accumulate(np.maximum(boundaries - k, 1)) + k
    boundaries = np.minimum(boundaries, num_samples - num_workers + 1 + k)
    return np.split(samples, boundaries)


def shuffle_split(
    num_samples: int,
    num_workers: int,
    seed: int = 0,
    epoch: int = 0,
    *,
    reshuffle: str = "global",
) -> list[Indices]:
    """Shuffles the samples and splits the permutation into one contiguous shard per worker.

    With ``reshuffle="global"`` each epoch splits a new permutation, ``permutation(n, seed,
    epoch)``, so that a worker's samples change every epoch. With ``"local"`` the partition of epoch
    0 is kept: in later epochs each worker shuffles its own samples, and no sample moves between
    workers.

    Args:
      num_samples: n.
      num_workers: 1 <= K <= n.
      seed: ``0 <= seed < 2**64``.
      epoch: >= 0.
      reshuffle: ``"global"`` or ``"local"``.

    Returns:
      For each worker the indices of its samples in the order of the epoch, int64; sizes differ by
      at most one.

    Raises:
      ValueError: an argument is out of range.

    Reference: Meng, Chen, Wang, Ma & Liu, "Convergence analysis of distributed stochastic gradient
    descent with shuffling", 2019.
    """
    check_partition_args("shuffle_split", "samples", num_samples, num_workers, seed)
    check_choice("shuffle_split", "reshuffle", reshuffle, ("global", "local"))
    if epoch < 0:
        raise ValueError(f"shuffle_split(epoch={epoch}): epochs count from 0.")
    order = permutation(num_samples, seed, epoch if reshuffle == "global" else 0)
    shards = np.array_split(order, num_workers)
    if reshuffle == "local" and epoch:
        shards = [shuffle_worker_samples(shard, seed, epoch, k) for k, shard in enumerate(shards)]
    return shards


def shuffle_worker_samples(part: Indices, seed: int, epoch: int, worker: int) -> Indices:
    """Shuffles one worker's samples; the order depends on (seed, epoch, worker)."""
    return generator(seed, epoch, worker).permutation(part)


def with_replacement(
    num_samples: int, num_workers: int, seed: int = 0, epoch: int = 0, size: int | None = None
) -> list[Indices]:
    """Draws samples for each worker independently, uniformly from all samples with replacement.

    Args:
      num_samples: n >= 1.
      num_workers: K >= 1.
      seed: ``0 <= seed < 2**64``.
      epoch: >= 0; each epoch has its own draws.
      size: Number of draws per worker. By default all workers together draw n samples, and their
        numbers of draws differ by at most one.

    Returns:
      For each worker the indices that it drew, int64, independent between workers and epochs.

    Raises:
      ValueError: an argument is out of range, or ``size`` is missing and there are more workers
        than samples.
    """
    if size is None:
        check_partition_args("with_replacement", "samples", num_samples, num_workers, seed)
    elif min(size, num_samples, num_workers) < 1:
        raise ValueError(
            f"with_replacement(num_samples={num_samples}, num_workers={num_workers}, size={size}): "
            "expected at least one of each."
        )
    if epoch < 0:
        raise ValueError(f"with_replacement(epoch={epoch}): epochs count from 0.")
    per_worker, remainder = divmod(num_samples, num_workers)
    return [
        generator(seed, epoch, k).integers(
            num_samples, size=per_worker + (k < remainder) if size is None else size
        )
        for k in range(num_workers)
    ]


def stratified(labels: npt.ArrayLike, num_workers: int, seed: int = 0) -> list[Indices]:
    """Partitions samples so that all workers have the same label distribution.

    Between any two workers, the number of samples of each label and the total number of samples
    differ by at most one. Samples are shuffled, sorted by label, and assigned round-robin.

    Args:
      labels: ``[num_samples]``, of any type that can be compared.
      num_workers: 1 <= K <= n.
      seed: ``0 <= seed < 2**64``.

    Returns:
      For each worker the indices of its samples, int64, ascending.

    Raises:
      ValueError: there are more workers than samples, or ``labels`` is not a vector.
    """
    labels = np.asarray(labels)
    if labels.ndim != 1:
        raise ValueError(f"stratified: labels of shape {labels.shape}; expected [num_samples].")
    check_partition_args("stratified", "samples", len(labels), num_workers, seed)
    shuffled = permutation(len(labels), seed, 0)
    by_label = shuffled[np.argsort(labels[shuffled], kind="stable")]
    return [np.sort(by_label[k::num_workers]) for k in range(num_workers)]


def check_partition_args(caller: str, what: str, num: int, num_workers: int, seed: int = 0) -> None:
    """Raises ``ValueError`` unless ``num`` items can be split across ``num_workers`` workers."""
    if num_workers < 1:
        raise ValueError(f"{caller}(num_workers={num_workers}): expected at least one worker.")
    if num < num_workers:
        raise ValueError(
            f"{caller}: {num_workers} workers for {num} {what}, but every worker needs at least "
            f"one. Use at most {num} workers."
        )
    if not 0 <= seed < 2**64:
        raise ValueError(f"{caller}(seed={seed}): expected 0 .. 2**64 - 1.")


def validate_weights(
    caller: str, what: str, weights: npt.ArrayLike, num: int
) -> npt.NDArray[np.float64]:
    """Converts weights to f64 ``[num]``.

    Raises:
      ValueError: the shape is wrong, or a weight is negative or not finite.
    """
    array = np.asarray(weights, np.float64)
    if array.shape != (num,):
        raise ValueError(f"{caller}: weights of shape {array.shape}; expected [{num}], of {what}.")
    if not np.all(np.isfinite(array)) or np.min(array, initial=0) < 0:
        index = int(np.flatnonzero(~(np.isfinite(array) & (array >= 0)))[0])
        raise ValueError(
            f"{caller}: the weight {array[index]} (position {index}); expected finite and >= 0."
        )
    return array
