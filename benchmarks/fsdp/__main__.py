"""Seconds and bytes of an FSDP step between real processes, and the loss that int8 costs.

    python -m benchmarks.fsdp            # needs root on Linux, and PyTorch

Each process has one device, one core and a link of its own. The contenders take a few steps each,
in turns, over the limited link; bytes are those of the network interface. The losses come from
whole runs without a limit, from the same weights and with the same batches.
"""

import dataclasses
import os
import statistics
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import tyro
from rich.table import Table

from benchmarks.crew import Crew, crew_of
from benchmarks.fsdp.problem import CONTENDERS, Task
from benchmarks.machine import console_of_tables, machine
from benchmarks.namespaces import NamespacesUnavailable, linked_workers, shape
from benchmarks.time_to_loss.measure import crew_commands
from benchmarks.time_to_loss.problem import write_problem

WARM_UP = 2


@dataclasses.dataclass(frozen=True)
class Options:
    """FSDP over a slow link."""

    task: Task = dataclasses.field(default_factory=Task)
    rate: float = 200
    """Mbit/s of each link."""
    rounds: int = 2
    """Turns of each contender over the limited link; 0 measures no time."""
    timed_steps: int = 4
    """Steps in a turn."""
    losses: bool = True
    """Train to the end, exactly and in int8."""
    torch: bool = True
    """Also time PyTorch."""


def main(options: Options) -> None:
    """Runs the contenders and prints their tables."""
    console, task = console_of_tables(), options.task
    programs = ["jdml", "torch"] if options.torch and options.rounds else ["jdml"]
    env = {**os.environ, "NPROC": "1", "OMP_NUM_THREADS": "1", "TF_CPP_MIN_LOG_LEVEL": "2"}
    with ExitStack() as stack:
        workers = stack.enter_context(linked_workers(task.num_workers))
        problem = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "problem.npz"
        write_problem(task, problem)
        crews = {
            name: stack.enter_context(
                crew_of(crew_commands(workers, task, problem, name), env, 900)
            )
            for name in programs
        }
        seconds, sent, loss = defaultdict[tuple[str, str], list[float]](list), {}, {}
        contenders = [(program, name) for program in programs for name in CONTENDERS[program]]
        for one in contenders * options.rounds:
            console.print(f"timing {' '.join(one)}")
            shape(workers, None)
            crews[one[0]].ask("start", name=one[1])
            crews[one[0]].ask("train", steps=WARM_UP)
            shape(workers, options.rate)
            answers = crews[one[0]].ask("train", steps=options.timed_steps)
            ends = np.max([[answer["begin"], *answer["ends"]] for answer in answers], axis=0)
            seconds[one] += np.diff(ends).tolist()
            sent[one] = max(answer["sent"] for answer in answers) / options.timed_steps
            loss[one] = answers[0]["losses"][-1]
        if seconds:
            last = f"loss of step {WARM_UP + options.timed_steps}"
            title = f"A step at {options.rate:g} Mbit/s"
            table = Table("FSDP", "MB sent", "median s", "least s", "÷ int8", last, title=title)
            int8 = statistics.median(seconds["jdml", "int8"])
            for one, own in seconds.items():
                median = statistics.median(own)
                figures = (sent[one] / 1e6, median, min(own), median / int8, loss[one])
                table.add_row(" ".join(one), *(f"{x:.3f}" for x in figures))
            console.print(table)
        if options.losses:
            shape(workers, None)
            exact, coded = (final_loss(crews["jdml"], name, task) for name in ("exact", "int8"))
            console.print(
                f"Validation loss after {task.steps} steps: exact {exact:.4f}, int8 {coded:.4f} "
                f"({coded / exact - 1:+.2%})"
            )
    console.print(machine("jax", "torch"))


def final_loss(crew: Crew, name: str, task: Task) -> float:
    """The validation loss, with exact weights, after a whole run."""
    print(f"training {name}", flush=True)
    crew.ask("start", name=name)
    crew.ask("train", steps=task.steps)
    return crew.ask("validate")[0]


if __name__ == "__main__":
    try:
        main(tyro.cli(Options))
    except NamespacesUnavailable as error:
        sys.exit(f"This benchmark cannot run here: {error}")
