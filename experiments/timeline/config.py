"""Options of the timeline experiment, and their defaults: seconds on one CPU core."""

import dataclasses
from pathlib import Path
from typing import Annotated

from jdml.recipes.options import Count, Folder, NotNegative, Options, Positive, Within


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Draws when workers compute and exchange, and when the stages of a pipeline compute."""

    out: Folder = Path("runs/timeline")
    """Folder for the summary and the pictures."""

    workers: Annotated[int, Within(least=2)] = 4
    """Number of workers that train with a parameter server; the last one is slow."""
    slow: Positive = 2.0
    """Virtual seconds per step of the slow worker; the others take one."""
    exchange: NotNegative = 0.4
    """Virtual seconds to send an update, or the model."""
    virtual_seconds: Positive = 12.0
    """Length of the timeline."""

    stages: Annotated[int, Within(least=2)] = 4
    """Number of pipeline stages."""
    micro_batches: Count = 8
    """Micro-batches per step, a multiple of the stages."""
    transfer: NotNegative = 0.0
    """Time to send an activation to the next stage, relative to the forward pass of a stage."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.micro_batches % self.stages:
            raise ValueError(
                f"--micro-batches {self.micro_batches} must be a multiple of --stages "
                f"{self.stages} for the interleaved schedule."
            )
