"""What the rows of ``benchmarks.pace`` share: the form of a row, and the tree that they send."""

from typing import NamedTuple

import numpy as np

NUM_BYTES = 50_000_000
NUM_LEAVES = 20


class Figure(NamedTuple):
    """One row of the table.

    Attributes:
      name: What was measured.
      value: The median.
      unit: Its unit.
      note: How the value was measured.
    """

    name: str
    value: float
    unit: str
    note: str = ""


def fifty_megabytes(seed: int = 0) -> dict[str, np.ndarray]:
    """A tree of f32 arrays of different sizes, like those of a model."""
    draws = np.random.default_rng(seed)
    shares = np.arange(1, NUM_LEAVES + 1) / sum(range(1, NUM_LEAVES + 1))
    sizes = [(max(1, int(NUM_BYTES / 4 / 256 * share)), 256) for share in shares]
    return {
        f"leaf{i}": draws.standard_normal(size, dtype=np.float32) for i, size in enumerate(sizes)
    }
