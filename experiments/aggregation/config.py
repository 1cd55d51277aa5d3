"""Options of the aggregation experiment, and their defaults."""

import dataclasses
from pathlib import Path
from typing import Annotated

from experiments.aggregation.methods import ENSEMBLES, METHODS
from jdml.models import ConvNetConfig
from jdml.recipes.options import Among, Count, Folder, Options, Positive, Seed, Within


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Trains one network by every method of jdml.aggregate, with unevenly distributed digits."""

    out: Folder = Path("runs/aggregation")
    """Folder for the metrics, the summary and the picture."""
    methods: Annotated[tuple[str, ...], Among((*METHODS, *ENSEMBLES))] = (*METHODS, *ENSEMBLES)
    """Methods to train with."""

    workers: Count = 8
    """Number of workers, each on its own (simulated) device."""
    alpha: Positive = 1.0
    """Concentration of each digit's distribution; if small, few workers have the digit."""
    seeds: tuple[Seed, ...] = (0, 1, 2)
    """Seeds, each for the test images, their distribution, the initial model and the order."""
    test_images: Annotated[int, Within(least=1, most=1796)] = 360
    """Number of test images, of 1,797 in total."""

    steps: Count = 240
    """Optimizer steps of every worker, a multiple of 48."""
    batch: Count = 8
    """Images per worker and step."""
    model: ConvNetConfig = dataclasses.field(
        default_factory=lambda: ConvNetConfig(widths=(8, 16), hidden=32)
    )
    """Shape of the network."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.steps % 48:
            raise ValueError(
                f"--steps must be a multiple of 48, the round of EC-DNN, got {self.steps}."
            )
