"""Options of the sampling experiment, and their defaults: half a minute on two CPU cores."""

import dataclasses
from pathlib import Path

from jdml.recipes.options import Count, Folder, Options, Positive, Seed


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Trains logistic regressions with several ways to draw samples and to divide them."""

    out: Folder = Path("runs/sampling")
    """Folder for the metrics, the summary and the pictures."""
    seed: Seed = 0
    """Seed of all random draws."""
    strength: Positive = 0.1
    """λ of the penalty ``λ/2 |w|²``, on digits."""
    batch: Count = 8
    """Samples per worker and step."""
    learning_rate: Positive = 0.03
    """Learning rate of SGD."""

    epochs: Count = 20
    """Epochs of the comparison of orders, with one worker."""
    workers: Count = 8
    """Number of workers that share the samples, each on its own (simulated) device."""
    rounds: Count = 30
    """Number of exchanges between them."""

    dims: Count = 50
    """Features of the samples from a known distribution."""
    stored: Count = 300
    """Number of stored samples for the offline run."""
    steps: Count = 4000
    """Steps on stored and on new samples; a multiple of 20, because there are 20 evaluations."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.stored < self.batch:
            raise ValueError(f"--stored {self.stored} must be at least --batch {self.batch}.")
        if self.workers * self.batch > NUM_IMAGES:
            raise ValueError(
                f"--workers {self.workers} with --batch {self.batch} need more than the "
                f"{NUM_IMAGES:,} images; lower one of them."
            )
        if self.steps % MEASURED:
            raise ValueError(f"--steps {self.steps} must be a multiple of {MEASURED}.")


NUM_IMAGES = 1797
"""Number of handwritten digits."""
MEASURED = 20
"""Number of evaluations of the runs on stored and on new samples."""
