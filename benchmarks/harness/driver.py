"""The benchmark's side: starts contenders on linked machines, and times their steps."""

import contextlib
import dataclasses
import importlib.metadata
import itertools
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.harness.crew import Crew, crew_of
from benchmarks.harness.namespaces import LinkedWorker, NamespacesUnavailable, shape
from benchmarks.harness.worker import Job
from jdml.cli.environment import KEEP_MEMORY

_ports = itertools.count(29500)  # always free, because they are inside a separate namespace


def environment() -> dict[str, str]:
    """The variables of a worker with one thread, one device, and the allocator of the commands."""
    root = str(Path(__file__).resolve().parents[2])
    return os.environ | {
        "PYTHONPATH": os.pathsep.join([root, *filter(None, [os.getenv("PYTHONPATH")])]),
        "XLA_FLAGS": "",  # they may request several devices per process
        "NPROC": "1",
        "OMP_NUM_THREADS": "1",
        "TF_CPP_MIN_LOG_LEVEL": "2",
        "GLIBC_TUNABLES": KEEP_MEMORY,
    }


def contender(
    module: str,
    machines: Sequence[LinkedWorker],
    task: Mapping[str, Any],
    *,
    pin: bool = False,
    helper: LinkedWorker | None = None,
    env: Mapping[str, str] | None = None,
    timeout_s: float = 900.0,
    python: str = sys.executable,
) -> contextlib.AbstractContextManager[Crew]:
    """Runs ``benchmarks.MODULE`` on each machine; ``Crew.ask`` calls the methods of its worker.

    Args:
      module: Its last line is ``WORKER_CLASS.main()``.
      machines: One for each worker.
      task: Becomes ``Job.task``; JSON, or paths, which arrive as strings.
      pin: Whether each worker keeps to one core, so that it cannot compute on the core of another
        one while that waits.
      helper: The machine of one more process, which takes any core, and is numbered after the last
        worker.
      env: By default :func:`environment`.
      timeout_s: Maximum time for one answer.
      python: The interpreter, for a contender in another environment.
    """
    coordinator = f"{machines[0].address}:{next(_ports)}"
    cores, commands = itertools.cycle(sorted(os.sched_getaffinity(0))), []
    for number, machine in enumerate([*machines, helper] if helper else machines):
        job = json.dumps(vars(Job(number, len(machines), coordinator, dict(task))), default=str)
        on_core = ["taskset", "-c", str(next(cores))] if pin and machine is not helper else []
        program = [python, "-m", f"benchmarks.{module}", job]
        commands.append(machine.command(*on_core, *program))
    return crew_of(commands, environment() if env is None else env, timeout_s)


def stored_task(task: Any, problem: Path) -> dict[str, Any]:
    """``Job.task`` for workers that read a task's arrays from a file, and need its ``shape``."""
    return {"problem": problem.resolve(), "shape": dataclasses.asdict(task.shape)}


class Steps(NamedTuple):
    """Measurements of consecutive steps."""

    seconds: list[float]
    """Of each step, until its slowest worker has ended it."""
    losses: list[float]
    sent: float
    """Bytes per step on the interface of the worker that sent most."""


def train(crew: Crew, steps: int) -> Steps:
    """Makes a ``Trainer`` take its next steps."""
    answers = crew.ask("train", steps=steps)
    ends = np.max([[answer["begin"], *answer["ends"]] for answer in answers], axis=0)
    sent = max(answer["sent"] for answer in answers) / steps
    return Steps(np.diff(ends).tolist(), answers[0]["losses"], sent)


def timed_start(
    crew: Crew,
    machines: Sequence[LinkedWorker],
    name: str,
    rate: float | None,
    warm_up: int,
    steps: int,
) -> Steps:
    """Starts a setting anew, and times ``steps`` over links of ``rate`` Mbit/s.

    The ``warm_up`` steps before them run without a limit, and count only among the losses.
    """
    shape(machines, None)
    crew.ask("start", name=name)
    first = train(crew, warm_up)
    shape(machines, rate)
    timed = train(crew, steps)
    return timed._replace(losses=first.losses + timed.losses)


def final_loss(crew: Crew, name: str, steps: int) -> float:
    """The validation loss after a whole run of a setting."""
    print(f"{name}: training ...", file=sys.stderr)
    crew.ask("start", name=name)
    train(crew, steps)
    loss = crew.ask("validate")[0]
    print(f"{name}: validation loss {loss:.5f}", file=sys.stderr)
    return loss


def missing(packages: Iterable[str]) -> list[str]:
    """Those that are not installed."""
    return [x for x in packages if not any(importlib.metadata.distributions(name=x))]


@contextlib.contextmanager
def skipped_without_links() -> Iterator[None]:
    """Ends a benchmark with the reason if this machine cannot make network namespaces."""
    try:
        yield
    except NamespacesUnavailable as error:
        print(f"Skipped: {error}")
