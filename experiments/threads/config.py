"""Options of the threads experiment, and their defaults: half a minute, most of it in pauses."""

import dataclasses
from pathlib import Path

from jdml.recipes.options import Count, Folder, NotNegative, Options, Positive, Seed


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Threads train one model in shared memory without locks (Hogwild), and with a lock."""

    out: Folder = Path("runs/threads")
    """Folder for the metrics, the summary and the picture."""
    threads: tuple[Count, ...] = (1, 8, 32)
    """Numbers of threads."""
    steps: Count = 4800
    """Number of steps, for all threads together."""
    pause: NotNegative = 1.0
    """Additional milliseconds of a step, between reading and writing."""
    sparse_rate: Positive = 0.3
    """Learning rate for samples with few non-zero features (words)."""
    dense_rate: Positive = 0.03
    """Learning rate for samples with all features (pixels)."""
    seed: Seed = 0
    """Seed of the samples' order."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.steps < max(self.threads):
            raise ValueError(
                f"--steps {self.steps} must be at least the {max(self.threads)} of --threads, "
                "which share the steps."
            )
