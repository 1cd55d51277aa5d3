"""Options of the voting experiment, and their defaults: about a CPU minute."""

import dataclasses
from pathlib import Path
from typing import Annotated

from jdml.models import ConvNetConfig
from jdml.recipes.options import Count, Folder, Options, Positive, Seed, Within


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Combines gradients, and predictions, by vote and in other ways, with faulty workers."""

    out: Folder = Path("runs/voting")
    """Folder for the metrics, the summary and the picture."""
    workers: Annotated[int, Within(least=2)] = 8
    """Number of workers, each on its own (simulated) device."""
    faulty: tuple[Annotated[int, Within(least=0)], ...] = (0, 1, 2, 3, 4)
    """Numbers of faulty workers."""
    fault: Positive = 10.0
    """A faulty worker multiplies its gradient, or its model's outputs, by minus this number."""
    seed: Seed = 0
    """Seed of the test images, their distribution, the initial model and the order."""

    steps: Count = 200
    """Steps of a run; a multiple of eval_every."""
    eval_every: Annotated[int, Within(least=2)] = 20
    """Steps from one evaluation to the next, which are one call."""
    batch: Count = 8
    """Images per worker and step."""
    test_images: Annotated[int, Within(least=1, most=1796)] = 360
    """Number of test images, of 1,797 in total."""
    learning_rate: Positive | None = None
    """Learning rate of SGD with gradients; by default each way to combine them gets its best
    without faulty workers, and the models that train alone get 0.1."""
    sign_rate: Positive | None = None
    """Learning rate of SGD with signs, which is the change of each weight in a step; by default the
    best without faulty workers."""
    model: ConvNetConfig = dataclasses.field(
        default_factory=lambda: ConvNetConfig(widths=(8, 16), hidden=32)
    )
    """Shape of the network."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.steps % self.eval_every:
            raise ValueError(
                f"--steps {self.steps} must be a multiple of --eval-every {self.eval_every}."
            )
        if max(self.faulty) > self.workers:
            raise ValueError(f"--faulty {max(self.faulty)} of --workers {self.workers}.")
