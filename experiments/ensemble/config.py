"""Options of the ensemble experiment, and their defaults."""

import dataclasses
from pathlib import Path
from typing import Annotated

from jdml.models import ConvNetConfig
from jdml.recipes.options import (
    Count,
    Folder,
    Fraction,
    NotNegative,
    Options,
    Positive,
    Seed,
    Within,
)


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Compares parameter averaging and EC-DNN, with an uneven distribution of digits."""

    out: Folder = Path("runs/ensemble")
    """Folder for the metrics, the summary and the picture."""

    workers: Count = 8
    """Number of workers, each on its own (simulated) device."""
    alphas: tuple[Positive, ...] = (1.0, 0.3)
    """Concentrations of each digit's distribution; if small, few workers have the digit."""
    seeds: tuple[Seed, ...] = (0, 1, 2)
    """Seeds, each for the test images, their distribution, the initial model and the order."""
    test_images: Annotated[int, Within(least=1, most=1796)] = 360
    """Number of test images, of 1,797 in total."""

    rounds: Count = 10
    """Number of exchanges."""
    local_steps: Count = 32
    """Steps on the workers' own labels before an exchange."""
    distill_steps: Count = 64
    """Steps towards the ensemble's outputs after it; averaging takes as many on its own labels."""
    num_batches: Count = 8
    """Batches that the ensemble relabels in a round."""
    weight: NotNegative = 1.0
    """Weight of the ensemble's outputs in the loss, relative to the labels."""
    batch: Count = 16
    """Images per worker and step."""
    learning_rate: Positive = 0.03
    """Learning rate of SGD."""
    momentum: Fraction = 0.9
    """Momentum of SGD, separate for each worker."""
    model: ConvNetConfig = dataclasses.field(default_factory=ConvNetConfig)
    """Shape of the network."""

    @property
    def steps_per_round(self) -> int:
        """Optimizer steps from one exchange to the next, for both methods."""
        return self.local_steps + self.distill_steps
