"""Runs a contender whose workers are islands, which share nothing but an S3 server."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np

from benchmarks.crew import crew_of
from benchmarks.fine_tune.contender import ISLANDS, Point, Record
from benchmarks.fine_tune.lockstep import TIMEOUT_S, environment
from benchmarks.fine_tune.problem import Task
from benchmarks.namespaces import linked_workers, shape
from benchmarks.s3_server import s3_server
from benchmarks.time_to_loss.measure import crew_commands


def run(
    name: str,
    task: Task,
    problem: Path,
    rate: float,
    target: float,
    tell: Callable[[Point], None],
    delay_s: float,
    steps: int,
) -> Record:
    """Runs a job of ``steps`` steps; each island sends and receives at ``rate`` Mbit/s.

    The clock runs from the first step of any island until all have the anchor of a round. The
    islands are not interrupted: afterwards the anchors are rebuilt from the store and validated, up
    to the first that reaches the target, and the last.
    """
    with (
        linked_workers(1 + task.num_workers) as (host, *workers),
        s3_server(host, delay_s) as access,
        crew_of(
            crew_commands(workers, task, problem, "island"),
            environment() | access,
            TIMEOUT_S,
        ) as crew,
    ):
        crew.ask("ready")
        shape(workers, rate, both_ways=True)
        answers = crew.ask("run", name=name.removeprefix(ISLANDS), steps=steps)
        shape(workers, None, both_ways=True)
        began = min(one["began"] for one in answers)
        seconds = np.max([one["obtained"] for one in answers], axis=0) - began
        accepted = np.cumsum(answers[0]["steps"]) / task.num_workers
        record = Record(name, sent_bytes=max(one["sent"] for one in answers) / steps)
        record.waiting = max(one["idle"] for one in answers) / seconds[-1]
        for round in range(1, len(seconds) + 1):
            if record.reached(target) and round < len(seconds):
                continue
            losses, counts = np.array(crew.ask("validate", round=round)).T
            loss = np.average(losses, axis=1, weights=counts).mean()
            record.points.append(Point(accepted[round - 1], seconds[round - 1], loss))
            tell(record.points[-1])
    return record
