"""Non-IID partitioning of samples: the label distribution differs between workers."""

import math

import numpy as np
import numpy.typing as npt

from jdml._checks import check_number
from jdml.partition.samples import Indices

_MAX_ATTEMPTS = 1000


def label_skew(
    labels: npt.ArrayLike, num_workers: int, alpha: float, seed: int = 0, min_samples: int = 1
) -> list[Indices]:
    """Splits each label's samples over workers in random proportions, ``p_c ~ Dir_K(alpha)``.

    The proportions come from a Dirichlet distribution. With a small ``alpha`` few workers get most
    samples of a label (with 0.1, one or two workers do). With a large ``alpha`` all workers have
    nearly the same label distribution, and ``math.inf`` gives equal shares. Every sample goes to
    exactly one worker. If a worker has fewer than ``min_samples``, the partition is drawn again.

    Args:
      labels: ``[num_samples]``; of any type that can be compared.
      num_workers: K >= 1.
      alpha: Concentration > 0.
      seed: Seed of the partition, ``0 <= seed < 2**64``.
      min_samples: Minimum number of samples of each worker, for example its batch size.

    Returns:
      For each worker the indices of its samples, int64, ascending.

    Raises:
      ValueError: an argument is out of range, there are too few samples, or in each of 1,000 draws
        some worker had fewer than ``min_samples``.

    Reference: Yurochkin et al., "Bayesian Nonparametric Federated Learning of Neural Networks",
    2019 (section 4).
    """
    labels = np.asarray(labels)
    if labels.ndim != 1:
        raise ValueError(f"label_skew: labels of shape {labels.shape}; expected [num_samples].")
    check_number("label_skew", "num_workers", num_workers, least=1)
    check_number("label_skew", "min_samples", min_samples)
    check_number("label_skew", "alpha", alpha, above=0, most=math.inf)
    if len(labels) < num_workers * min_samples:
        raise ValueError(
            f"label_skew: {len(labels)} samples are too few for {num_workers} workers with "
            f"min_samples={min_samples}."
        )
    random = np.random.Generator(np.random.Philox(key=np.array([seed, 0], dtype=np.uint64)))
    for _ in range(_MAX_ATTEMPTS):
        owner = np.empty(len(labels), np.int64)
        for label in np.unique(labels):
            samples = random.permutation(np.flatnonzero(labels == label))
            owner[samples] = _assign_workers(len(samples), num_workers, alpha, random)
        counts = np.bincount(owner, minlength=num_workers)
        if np.min(counts) >= min_samples:
            return [np.flatnonzero(owner == k) for k in range(num_workers)]
    raise ValueError(
        f"label_skew: in {_MAX_ATTEMPTS} random draws with alpha={alpha}, one of {num_workers} "
        f"workers always had fewer than {min_samples} samples. Use a larger alpha, fewer workers "
        "or a smaller min_samples."
    )


def _assign_workers(
    num_samples: int, num_workers: int, alpha: float, random: np.random.Generator
) -> Indices:
    """Returns a worker index for each sample of one label, in random proportions."""
    if math.isinf(alpha):
        # Round-robin from a random worker, so that the remainder does not always go to worker 0.
        return (np.arange(num_samples) + random.integers(num_workers)) % num_workers
    ends = np.cumsum(random.dirichlet(np.full(num_workers, alpha)))
    ends[-1] = 1.0  # removes the rounding error of the sum
    quantiles = (np.arange(num_samples) + 0.5) / num_samples
    return np.searchsorted(ends, quantiles).astype(np.int64)
