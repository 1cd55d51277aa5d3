"""What the two contenders' processes share."""

import dataclasses
from typing import Any

import numpy as np

from benchmarks.harness.worker import Job, Worker
from benchmarks.time_to_loss.curve import Curve, Recorder
from benchmarks.time_to_loss.images import ImageTask
from benchmarks.time_to_loss.task import Batch, Task, Weights
from benchmarks.time_to_loss.text import TextTask

TASKS = {task.__name__: task for task in (ImageTask, TextTask)}


@dataclasses.dataclass(frozen=True)
class Setting:
    """A method of jdml or of PyTorch, with its hyperparameters."""

    program: str
    method: str
    """``"exact"``, a codec or a hook for the gradients, ``"local SGD"`` or ``"ADMM"``."""
    learning_rate: float
    rank: int | None = None
    """Of PowerSGD."""
    period: int | None = None
    """Local steps between two exchanges."""
    codec: str | None = None
    """Of these exchanges, with error feedback."""
    warm_up: int = 0
    """First steps that exchange gradients, as in post-local SGD."""

    @property
    def label(self) -> str:
        """The method, as the tables call it."""
        details = [
            self.rank and f"rank {self.rank}",
            self.period and f"every {self.period}",
            self.codec,
            self.warm_up and f"after {self.warm_up} steps",
        ]
        return ", ".join([self.method, *filter(None, details)])


class Contender(Worker):
    """A process that trains whole runs on request; a subclass has ``library`` and ``fit``."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.task: Task = TASKS[job.task["kind"]](**job.task["fields"])
        self.data = self.task.read(job.worker)

    def library(self) -> str:
        """The name and the version of the library that computes."""
        raise NotImplementedError

    def fit(
        self,
        setting: Setting,
        weights: Weights,
        batches: list[Batch],
        rates: np.ndarray,
        run: Recorder,
    ) -> None:
        """Trains from these weights, until the batches end or the goal is reached."""
        raise NotImplementedError

    def run(self, setting: dict[str, Any], seed: int, goal: float, steps: int | None) -> Curve:
        """Calls ``fit`` with the weights and batches of a seed; by default for all steps."""
        chosen = Setting(**setting)
        rates = self.task.learning_rates(chosen.learning_rate)
        recorder, batches = Recorder(goal), self.data.batches(seed, steps or len(rates))
        self.fit(chosen, self.task.first_weights(seed), batches, rates, recorder)
        return recorder.curve
