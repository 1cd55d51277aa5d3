"""What a task gives all contenders, in NumPy: the first weights, batches and learning rates."""

from typing import Protocol

import numpy as np

NUM_WORKERS = 2

Batch = tuple[np.ndarray, np.ndarray]
"""Inputs and their labels."""
Weights = dict[str, np.ndarray]
"""Arrays with the names and layouts of the Flax model."""


class Data(Protocol):
    """One worker's part of the data."""

    valid: Batch
    valid_labels: int
    """The number of labels in ``valid`` that count, by which its loss is weighted."""

    def batches(self, seed: int, steps: int) -> list[Batch]:
        """The batches of a run."""


class Task(Protocol):
    """A model and its data; a frozen dataclass, whose fields the workers get as JSON."""

    eval_every: int
    """Steps between validations; a multiple of every period, so that they follow an exchange."""

    def first_weights(self, seed: int) -> Weights:
        """The weights from which all methods start."""

    def read(self, worker: int) -> Data:
        """Reads a worker's part of the data."""

    def learning_rates(self, peak: float) -> np.ndarray:
        """The rate of each step that a run may take."""
