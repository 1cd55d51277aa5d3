"""Averages large array metrics, such as a confusion matrix, over the steps between two records.

As JSON text and Python lists, a 1,000 × 1,000 matrix in every record would cost far more than most
steps. The log therefore gets its mean, at each evaluation and checkpoint and at the end of the run.
"""

import dataclasses
from collections.abc import Callable, Container
from typing import Any

import numpy as np

MAX_LOGGED_SIZE = 1_000
"""A metric with more entries than this is averaged instead of logged in every step."""


@dataclasses.dataclass
class _Sum:
    total: np.ndarray
    num_steps: int = 0


class ArrayMeans:
    """The sums of the large metrics since :meth:`take` was last called.

    Attributes:
      last_step: The newest step in the sums, or 0 if they are empty.
    """

    def __init__(self, log: Callable[[str], object]) -> None:
        self.last_step = 0
        self._log = log
        self._sums: dict[tuple[str, tuple[int, ...]], _Sum] = {}
        self._announced: set[str] = set()

    def add(self, step: int, metrics: dict[str, Any]) -> dict[str, Any]:
        """Adds a step's large metrics to the sums; returns the others as numbers and lists."""
        small = {}
        for name, value in metrics.items():
            if value.size <= MAX_LOGGED_SIZE:
                small[name] = value.tolist()
            elif np.isfinite(metrics["loss"]):  # One skipped step must not make the mean NaN.
                self._add_array(name, value)
                self.last_step = step
        return small

    def _add_array(self, name: str, value: np.ndarray) -> None:
        if name not in self._announced:
            self._announced.add(name)
            self._log(
                f"the metric {name!r} has {value.size:,} entries, so the log gets its mean over "
                "the steps at each evaluation and checkpoint; between= gets every step's value"
            )
        key = name, value.shape
        if key not in self._sums:
            self._sums[key] = _Sum(np.zeros(value.shape))
        self._sums[key].total += value
        self._sums[key].num_steps += 1

    def take(self, used_names: Container[str] = ()) -> dict[str, Any]:
        """Returns the means as lists, and empties the sums.

        If a metric has had several shapes, the later ones are named as in ``"logits[3, 500]"``.
        """
        means = {}
        for (name, shape), summed in self._sums.items():
            is_used = name in used_names or name in means
            key = f"{name}{list(shape)}" if is_used else name
            means[key] = (summed.total / summed.num_steps).tolist()
        self.clear()
        return means

    def clear(self) -> None:
        """Discards the sums."""
        self._sums.clear()
        self.last_step = 0
