"""The contender's side: a process that answers the benchmark's requests with its methods."""

import contextlib
import dataclasses
import json
import os
import sys
import time
from typing import Any

from benchmarks.harness.crew import serve
from benchmarks.harness.namespaces import sent_bytes


@dataclasses.dataclass(frozen=True)
class Job:
    """The arguments of one process."""

    worker: int
    num_workers: int
    coordinator: str
    """``HOST:PORT`` of worker 0."""
    task: dict[str, Any]
    """What the benchmark tells all its contenders."""


class Worker:
    """One process of a contender; ``Crew.ask`` calls its public methods."""

    def __init__(self, job: Job) -> None:
        self.job = job

    @staticmethod
    def connected(job: Job) -> contextlib.AbstractContextManager[None]:
        """Joins the other processes, for as long as this one works; by default it works alone."""
        return contextlib.nullcontext()

    @classmethod
    def main(cls) -> None:
        """Answers requests until the benchmark ends."""
        # Gloo answers sooner under this policy. jdml sets it by itself, so its rivals get it too.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        job = Job(**json.loads(sys.argv[1]))
        with cls.connected(job):
            worker = cls(job)
            serve({name: getattr(worker, name) for name in dir(cls) if not name.startswith("_")})


class Trainer(Worker):
    """A worker whose steps the benchmark asks for; a subclass has ``prepare`` and ``take_step``."""

    def prepare(self, name: str) -> None:
        """Returns to the first weights, and selects a setting by its name."""
        raise NotImplementedError

    def take_step(self, number: int) -> float | None:
        """Trains on batch ``number``; returns the mean loss of all workers, if it computes that."""
        raise NotImplementedError

    def start(self, name: str) -> None:
        """Begins a run of a setting."""
        self.prepare(name)
        self.num_steps = 0

    def train(self, steps: int) -> dict[str, Any]:
        """Runs the next steps; returns losses, end times (on a shared clock) and bytes sent."""
        losses, ends = [], []
        sent, begin = sent_bytes(), time.perf_counter()
        for _ in range(steps):
            losses.append(self.take_step(self.num_steps))
            ends.append(time.perf_counter())
            self.num_steps += 1
        return {"losses": losses, "begin": begin, "ends": ends, "sent": sent_bytes() - sent}
