"""scikit-learn's handwritten digits, distributed over workers; used by several experiments."""

import sys
from collections.abc import Iterator
from typing import NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.partition.label_skew import label_skew
from jdml.partition.samples import Sampler, permutation
from jdml.runtime.extras import install_command

CLASSES = 10


class Digits(NamedTuple):
    """The images of one run."""

    batches: Iterator[dict[str, jax.Array]]
    test_images: np.ndarray
    test_labels: np.ndarray


def read_digits() -> tuple[np.ndarray, np.ndarray]:
    """Images uint8 ``[1797, 8, 8, 1]`` with values 0 to 16, and their labels."""
    try:
        from sklearn.datasets import load_digits
    except ImportError:
        sys.exit(
            f"This experiment needs the digits of scikit-learn: {install_command('estimators')}"
        )
    images, labels = load_digits(return_X_y=True)
    return images.astype(np.uint8).reshape(-1, 8, 8, 1), labels.astype(np.int32)


def divide(
    images: np.ndarray,
    labels: np.ndarray,
    alpha: float,
    seed: int,
    mesh: Mesh,
    *,
    batch: int,
    test_images: int,
) -> Digits:
    """Sets test images aside and distributes the rest over the workers of ``mesh`` by label.

    Args:
      images: From :func:`read_digits`.
      labels: Likewise.
      alpha: Concentration for ``label_skew``; if it is small, few workers have a digit.
      seed: Determines the test images, the distribution and the order.
      mesh: A mesh whose axis ``data`` contains the workers.
      batch: Images per worker and step.
      test_images: Number of images that are only used for testing.
    """
    order = permutation(len(images), seed, 0)
    test, rest = np.split(order, [test_images])
    parts = label_skew(labels[rest], mesh.shape["data"], alpha, seed, min_samples=batch)
    samplers = [Sampler(len(p), batch, seed) for p in parts]
    placed = NamedSharding(mesh, P("data"))

    def batches() -> Iterator[dict[str, jax.Array]]:
        while True:
            rows = np.concatenate(
                [rest[part[next(s)]] for part, s in zip(parts, samplers, strict=True)]
            )
            one_hot = np.eye(CLASSES, dtype=np.float32)[labels[rows]]
            yield jax.device_put({"inputs": images[rows], "targets": one_hot}, placed)

    return Digits(batches(), images[test], labels[test])
