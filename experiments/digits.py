"""scikit-learn's handwritten digits, distributed over workers; used by several experiments."""

import sys
from collections.abc import Sequence
from typing import NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.partition.label_skew import label_skew
from jdml.partition.samples import Sampler, permutation
from jdml.runtime.extras import install_command
from jdml.sharding import shard

CLASSES = 10


Batch = dict[str, jax.Array]


class Batches:
    """Endless batches on a mesh, of which each worker gets images from its own part.

    Attributes:
      position: The number of batches that have been drawn. A resumed training sets it.
    """

    def __init__(
        self,
        images: np.ndarray,
        labels: np.ndarray,
        parts: Sequence[np.ndarray],
        batch: int,
        seed: int,
        mesh: Mesh,
        batch_factor: int = 1,
    ) -> None:
        self.position = 0
        self._images = images
        self._targets = np.eye(CLASSES, dtype=np.float32)[labels]
        self._parts = [(part, Sampler(len(part), batch, seed)) for part in parts]
        self._mesh = mesh
        self._batch_factor = batch_factor

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Batch:
        return self._place(self._draw_rows(), P("data"))

    def take(self, num_batches: int) -> Batch:
        """The next batches, stacked along a new first dim."""
        rows = np.stack([self._draw_rows() for _ in range(num_batches)])
        return self._place(rows, P(None, "data"))

    def state(self) -> dict[str, int]:
        """The position, for :func:`jdml.train.fit`."""
        return {"position": self.position}

    def _draw_rows(self) -> np.ndarray:
        first = self.position * self._batch_factor
        rows = []
        for part, sampler in self._parts:
            for number in range(first, first + self._batch_factor):
                rows.append(part[sampler.batch_at(number)])
        self.position += 1
        return np.concatenate(rows)

    def _place(self, rows: np.ndarray, spec: P) -> Batch:
        batch = {"inputs": self._images[rows], "targets": self._targets[rows]}
        return shard(batch, self._mesh, spec)


class Digits(NamedTuple):
    """The images of one run."""

    batches: Batches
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
    batch_factor: int = 1,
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
      batch_factor: Joins so many consecutive batches of each worker into one, with the same images.
    """
    order = permutation(len(images), seed, 0)
    test, rest = np.split(order, [test_images])
    parts = label_skew(labels[rest], mesh.shape["data"], alpha, seed, min_samples=batch)
    batches = Batches(
        images, labels, [rest[part] for part in parts], batch, seed, mesh, batch_factor
    )
    return Digits(batches, images[test], labels[test])
