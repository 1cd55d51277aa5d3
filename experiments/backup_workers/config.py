"""Options of the backup workers experiment, and their defaults: a few CPU minutes."""

import dataclasses
from pathlib import Path
from typing import Annotated

from jdml.models import ConvNetConfig
from jdml.recipes.options import (
    Count,
    CountOrNone,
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
    """Trains on digits and ignores the last b gradients of each step, in simulated time."""

    out: Folder = Path("runs/backup_workers")
    """Folder for the metrics, the summary and the picture."""

    workers: Count = 16
    """Number of workers N, each on its own (simulated) device; the first N - b gradients count."""
    backups: tuple[CountOrNone, ...] = (0, 1, 2, 3, 4)
    """Numbers b of ignored gradients."""
    seeds: tuple[Seed, ...] = (0, 1, 2, 3)
    """Seeds, each for the test images, the initial model, the order and the arrival times."""
    sigma: NotNegative = 0.5
    """Standard deviation of the logarithm of the log-normal arrival times; their median is 1."""
    tail: Positive = 1.5
    """Exponent of the heavy-tailed arrival times: P(time > t) falls as t^-tail; median 1."""

    target: Positive = 0.25
    """Test loss to reach, nats per image."""
    steps: Count = 160
    """Steps of a run."""
    eval_every: Count = 5
    """Steps from one evaluation to the next; the loss in between is interpolated."""
    batch: Count = 2
    """Images per worker and step."""
    test_images: Annotated[int, Within(least=1, most=1796)] = 360
    """Number of test images, of 1,797 in total."""
    learning_rate: Positive | None = None
    """Learning rate of SGD for every b; by default each b gets its best."""
    momentum: Fraction = 0.9
    """Momentum of SGD."""
    model: ConvNetConfig = dataclasses.field(
        default_factory=lambda: ConvNetConfig(widths=(8, 16), hidden=32)
    )
    """Shape of the network."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not all(b < self.workers for b in self.backups):
            raise ValueError(
                f"--backups {self.backups}: expected 0 to {self.workers - 1} for {self.workers} "
                "workers."
            )
