"""Options of the experiment to copy, and their defaults: a minute on two CPU cores."""

import dataclasses
from pathlib import Path

from jdml.recipes.options import Count, Folder, Options, Positive, Seed


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Trains a Flax CNN with exact all-reduce, int8 and ADMM; the same command resumes."""

    out: Folder = Path("runs/your_model")
    """Folder for the runs and their picture, on a disk or in a bucket that all hosts see."""
    simulate: Count = 4
    """Devices that one process simulates on a CPU. Every device of the job is a worker."""
    steps: Count = 400
    """Steps of each run; a larger number continues finished runs."""
    batch: Count = 64
    """Images in a step, of all workers together; a multiple of their number."""
    learning_rate: Positive = 0.03
    """Learning rate of SGD with momentum."""
    every: Count = 10
    """Local steps of ADMM and local SGD from one exchange to the next."""
    rho: Positive = 0.1
    """Penalty of ADMM."""
    seed: Seed = 0
    """Seed of the initial model and of the batches."""
    large_batch_rate: Positive = 0.3
    """Learning rate of the all-reduce whose steps join the batches of a round."""
