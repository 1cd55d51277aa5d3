"""Options of the random-partition experiment, and their defaults: a few CPU minutes."""

import dataclasses
from pathlib import Path
from typing import Annotated

from jdml.recipes.options import Count, Folder, Fraction, Options, Positive, Seed, Within


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Partitions a network over workers by layer, by tensor and at random, and trains on digits."""

    out: Folder = Path("runs/random_partition")
    """Folder for the metrics, the summary and the picture."""
    workers: Count = 4
    """Number of workers, each on its own (simulated) device."""
    seeds: tuple[Seed, ...] = (0, 1)
    """Seeds of the test images, the initial network, the order and the random parts."""
    test_images: Annotated[int, Within(least=1, most=1796)] = 360
    """Number of test images, of 1,797 in total."""

    width: Count = 256
    """Units of every hidden layer; must be divisible by the number of workers."""
    blocks: Count = 4
    """Hidden layers after the first; a multiple or a divisor of the number of workers."""
    backbones: tuple[Fraction, ...] = (0.0, 0.25, 0.5, 0.75, 1.0)
    """Fractions of each hidden layer that all workers share; 1 is local SGD."""

    steps: Count = 300
    """Optimizer steps; a multiple of ``local_steps``."""
    local_steps: Count = 10
    """Steps on a subnet before the units are distributed again."""
    batch: Count = 64
    """Images per step: of all devices together by layer and by tensor; of each device at random."""
    learning_rates: tuple[Positive, ...] | None = None
    """Learning rates of SGD, of which each partitioning gets its best; by default a search
    chooses them."""
    momentum: Fraction = 0.9
    """Momentum of SGD, which starts at zero with every subnet."""
    clip: Positive = 1.0
    """Maximum norm of a gradient, for all partitionings."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.steps % self.local_steps:
            raise ValueError(
                f"--steps {self.steps} must be a multiple of --local-steps {self.local_steps}."
            )
        if self.width % self.workers:
            raise ValueError(f"--width {self.width} must be a multiple of {self.workers} workers.")
        if self.blocks % self.workers and self.workers % self.blocks:
            raise ValueError(
                f"--blocks {self.blocks} must be a multiple of {self.workers} workers, or divide "
                "their number."
            )
        if self.batch % self.workers:
            raise ValueError(
                f"--batch {self.batch} must be a multiple of {self.workers} workers, for the "
                "pipeline's micro-batches."
            )

    @property
    def stages(self) -> int:
        """Stages of the pipeline: one per worker, but at most one per layer."""
        return min(self.workers, self.blocks)
