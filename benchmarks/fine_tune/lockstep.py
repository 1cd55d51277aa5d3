"""Runs a contender whose workers form one job: PyTorch's, and jdml's on one mesh."""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from pathlib import Path

import numpy as np

from benchmarks.crew import Crew, crew_of
from benchmarks.fine_tune.contender import TORCH, Point, Record, method_and_interval
from benchmarks.fine_tune.problem import Task
from benchmarks.namespaces import linked_workers, shape
from benchmarks.time_to_loss.measure import crew_commands
from jdml.cli.allocator import KEEP_MEMORY

TIMEOUT_S = 3600.0
TIMED_STEPS = 2
"""Steps over the limited links, for a method that exchanges in every step."""


def environment() -> dict[str, str]:
    """The variables of every worker: one thread, one device, and glibc as the commands set it."""
    return os.environ | {
        "PYTHONPATH": str(Path(__file__).resolve().parents[2]),
        "XLA_FLAGS": "",
        "NPROC": "1",
        "OMP_NUM_THREADS": "1",
        "TF_CPP_MIN_LOG_LEVEL": "2",
        "GLIBC_TUNABLES": KEEP_MEMORY,
    }


def run(
    name: str, task: Task, problem: Path, rate: float, target: float, tell: Callable[[Point], None]
) -> Record:
    """Trains until the validation loss is at most ``target``, over links of ``rate`` Mbit/s.

    The clock starts after loading and compiling, and stops during validations. A method with local
    steps runs over the limited links from start to end. One that exchanges in every step would take
    an hour, and all its steps are alike: only its first ``TIMED_STEPS`` run over the limited links,
    and its seconds are scaled from them.
    """
    _, interval = method_and_interval(name)
    stride = interval if interval > 1 else task.eval_every
    record, program = Record(name), "torch" if name.startswith(TORCH) else "jdml"
    timed: list[float] = []
    with linked_workers(task.num_workers) as workers:
        commands = crew_commands(workers, task, problem, program)
        with crew_of(commands, environment(), TIMEOUT_S) as crew:
            crew.ask("start", name=name.removeprefix(TORCH))
            shape(workers, rate)
            done = 0
            if interval == 1:
                timed, record.sent_bytes = timed_steps(crew, TIMED_STEPS)
                done = TIMED_STEPS
                shape(workers, None)
            for steps in range(stride, task.steps + 1, stride):
                seconds, sent = timed_steps(crew, steps - done)
                done = steps
                if interval > 1:
                    timed, record.sent_bytes = timed + seconds, sent
                    record.step_s = statistics.median(timed)
                    record.waiting = 1 - record.step_s / statistics.mean(timed)
                point = Point(steps, steps * statistics.mean(timed), crew.ask("validate")[0])
                record.points.append(point)
                tell(point)
                if record.reached(target):
                    break
    return record


def timed_steps(crew: Crew, steps: int) -> tuple[list[float], float]:
    """Seconds of each step, until its slowest worker has ended it, and the most bytes per step."""
    answers = crew.ask("train", steps=steps)
    ends = np.max([one["ends"] for one in answers], axis=0)
    seconds = np.diff(ends, prepend=max(one["begin"] for one in answers))
    return seconds.tolist(), max(one["sent"] for one in answers) / steps
