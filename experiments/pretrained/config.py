"""Options of the fine-tuning of a published ResNet, and their defaults."""

import dataclasses
from pathlib import Path

from jdml.recipes.options import Count, Folder, Options, Positive


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Fine-tunes timm's ResNet-18 on handwritten digits with int8 all-reduce; it resumes."""

    out: Folder = Path("runs/pretrained")
    """Folder of the run, on a disk or in a bucket that all hosts see."""
    simulate: Count = 2
    """Devices that a single process simulates on a CPU. Every device of the job is a worker."""
    epochs: Count = 30
    """The most passes over the images."""
    patience: Count = 2
    """The run ends after so many epochs without a higher validation accuracy."""
    learning_rate: Positive = 4e-3
    """Learning rate of Adam."""
    exact: bool = False
    """Sends the gradients in float32 instead of int8, as the baseline."""
