"""Options of the gossip experiment, and their defaults."""

import dataclasses
from pathlib import Path
from typing import Annotated

from jdml.models import ConvNetConfig
from jdml.recipes.options import Among, Count, Folder, Fraction, Options, Positive, Seed, Within

GRAPHS = (
    "ring",
    "torus",
    "exponential",
    "one-peer exponential",
    "random pairs",
    "complete",
)


@dataclasses.dataclass(frozen=True)
class AveragingConfig:
    """The linear consensus problem: every worker has a vector, and all should reach the mean."""

    elements: Count = 2000
    """Elements of each vector."""
    rounds: Count = 240
    """Number of exchanges over each graph."""
    compressed_rounds: Count = 4000
    """Number of exchanges with top-k; int8 takes as many as exact values."""
    kept: Fraction = 0.01
    """Fraction of the elements that top-k sends."""
    gamma: Positive = 0.04
    """CHOCO's step size."""


@dataclasses.dataclass(frozen=True)
class TrainingConfig:
    """A small network, with an uneven distribution of digits over the workers."""

    steps: Count = 300
    """Steps of each worker, with an exchange after each; a multiple of eval_every."""
    eval_every: Annotated[int, Within(least=2)] = 30
    """Steps from one evaluation on the test images to the next, which are one call."""
    alpha: Positive = 0.3
    """Concentration of each digit's distribution; if small, few workers have the digit."""
    batch: Count = 16
    """Images per worker and step."""
    learning_rate: Positive = 0.1
    """Learning rate of SGD, without momentum."""
    gamma: Positive = 0.04
    """CHOCO's step size."""
    test_images: Annotated[int, Within(least=1, most=1796)] = 360
    """Number of test images, of 1,797 in total."""
    model: ConvNetConfig = dataclasses.field(
        default_factory=lambda: ConvNetConfig(widths=(8, 16), hidden=32)
    )
    """Shape of the network."""


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Averages vectors, and trains, over six graphs and with compressed differences."""

    out: Folder = Path("runs/gossip")
    """Folder for the metrics, the summary and the pictures."""
    workers: Count = 16
    """Number of workers, each on its own (simulated) device; a product of two numbers over 1."""
    graphs: Annotated[tuple[str, ...], Among(GRAPHS)] = GRAPHS
    """Graphs for averaging and training; compressed exchanges always use the ring."""
    seeds: tuple[Seed, ...] = (0, 1)
    """Seeds of the training; the first also determines the random pairs and the vectors."""
    pairs: Count = 16
    """Number of rounds of random pairs, which then repeat."""
    averaging: AveragingConfig = dataclasses.field(default_factory=AveragingConfig)
    """Options for averaging."""
    training: TrainingConfig = dataclasses.field(default_factory=TrainingConfig)
    """Options for training."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.training.steps % self.training.eval_every:
            raise ValueError(
                f"--training.steps {self.training.steps} must be a multiple of "
                f"--training.eval-every {self.training.eval_every}."
            )
        if self.rows == 1:
            raise ValueError(
                f"--workers {self.workers} cannot form a torus; use a product of two numbers > 1."
            )

    @property
    def rows(self) -> int:
        """Rows of the torus, which is as close to a square as possible."""
        n = self.workers
        return max((r for r in range(1, n + 1) if n % r == 0 and r * r <= n), default=1)
