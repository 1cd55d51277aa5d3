"""What the two contenders' processes share."""

import dataclasses
from typing import Any

import numpy as np

from benchmarks.harness.worker import Job, Worker
from benchmarks.time_to_loss.curve import Curve
from benchmarks.time_to_loss.problem import Batch, Data, Split, Task, first_kernels


@dataclasses.dataclass(frozen=True)
class Setting:
    """A method of jdml or of PyTorch, with its hyperparameters."""

    program: str
    method: str
    learning_rate: float
    rank: int | None = None
    """Of PowerSGD."""
    rho: float | None = None
    """Of ADMM."""

    @property
    def name(self) -> str:
        """The same for all settings of a method."""
        return f"{self.program} {self.method}"


class Contender(Worker):
    """A process that trains whole runs on request; a subclass has ``fit``."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.task = Task(**job.task)
        self.data = Data(self.task, job.worker)

    def fit(self, setting: Setting, kernels: list[np.ndarray], batches: list[Batch]) -> Curve:
        """Trains from these weights, until the batches end or the goal is reached."""
        raise NotImplementedError

    def run(self, setting: dict[str, Any], split: Split, seed: int, steps: int) -> Curve:
        """Calls ``fit`` with the weights and batches of a seed."""
        batches = self.data.batches(split, seed, steps)
        return self.fit(Setting(**setting), first_kernels(self.task, seed), batches)
