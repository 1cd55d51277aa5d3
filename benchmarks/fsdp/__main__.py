"""Seconds and bytes of an FSDP step between real processes, and the loss that int8 costs.

    python -m benchmarks.fsdp            # needs root on Linux, PyTorch and scikit-learn

Each process has one device, one core and a link of its own. The contenders take a few steps each,
in turns, over the limited link; bytes are those of the network interface. The losses come from
whole runs without a limit, from the same weights and with the same batches.
"""

import dataclasses
import itertools
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any, Literal, get_args

import tyro
from rich.table import Table

from benchmarks.fsdp.models import first_weights
from benchmarks.fsdp.problem import Model, Task, write_problem
from benchmarks.harness.crew import Crew
from benchmarks.harness.driver import (
    contender,
    final_loss,
    skipped_without_links,
    stored_task,
    train,
)
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.namespaces import LinkedWorker, linked_workers, shape

Contender = Literal[
    "jdml-int8",
    "jdml-exact",
    "jit-sharded",
    "jit-gathered",
    "torch-f32",
    "torch-bf16",
    "torch-f32-compiled",
    "torch-bf16-compiled",
]
"""A worker's module, and its setting."""

WARM_UP = 3


@dataclasses.dataclass(frozen=True)
class Options:
    """FSDP over a slow link."""

    task: Task = dataclasses.field(default_factory=Task)
    models: tuple[Model, ...] = get_args(Model)
    contenders: tuple[Contender, ...] = get_args(Contender)
    rates: tuple[float, ...] = (200, 1000)
    """Mbit/s of each link."""
    rounds: int = 2
    """Turns of each contender at each rate; 0 measures no time."""
    timed_steps: int = 3
    """Steps in a turn."""
    losses: bool = True
    """Train to the end, exactly and in int8."""
    torch_python: str = sys.executable
    """The interpreter of PyTorch's workers, if it is in another environment."""


def times(options: Options, workers: Sequence[LinkedWorker], task: dict[str, Any]) -> Table:
    """Starts each contender in processes of its own, and then times them in turns."""
    seconds, last = defaultdict[tuple[str, float], list[float]](list), {}
    with ExitStack() as stack:
        crews = {}
        for name in options.contenders:
            program, setting = name.split("-", 1)
            python = options.torch_python if program == "torch" else sys.executable
            crews[name] = stack.enter_context(_crew(program, workers, task, python))
            crews[name].ask("start", name=setting)
            train(crews[name], WARM_UP)
        for rate, name in itertools.product(options.rates * options.rounds, crews):
            shape(workers, rate)
            last[name] = train(crews[name], options.timed_steps)
            seconds[name, rate] += last[name].seconds
    shape(workers, None)

    rates = [f"{rate:g} Mbit/s" for rate in options.rates]
    title = f"{task['model']}: median (least) seconds of a step"
    table = Table("FSDP", "MB sent", *rates, "last loss", title=title)
    for name, steps in last.items():
        own = (seconds[name, rate] for rate in options.rates)
        cells = (f"{statistics.median(x):.3f} ({min(x):.3f})" for x in own)
        table.add_row(name, f"{steps.sent / 1e6:.1f}", *cells, f"{steps.losses[-1]:.4f}")
    return table


def losses(steps: int, workers: Sequence[LinkedWorker], task: dict[str, Any]) -> str:
    """Trains exactly and in int8."""
    with _crew("jdml", workers, task) as crew:
        exact, coded = (final_loss(crew, name, steps) for name in ("exact", "int8"))
    return (
        f"{task['model']}: validation loss after {steps} steps: exact {exact:.4f}, "
        f"int8 {coded:.4f} ({coded / exact - 1:+.2%})"
    )


def _crew(
    program: str,
    workers: Sequence[LinkedWorker],
    task: dict[str, Any],
    python: str = sys.executable,
) -> AbstractContextManager[Crew]:
    return contender(f"fsdp.worker_{program}", workers, task, pin=True, python=python)


def main(options: Options) -> None:
    """Runs the contenders and prints their tables."""
    console = console_of_tables()
    with (
        linked_workers(options.task.num_workers) as workers,
        tempfile.TemporaryDirectory() as folder,
    ):
        for model in options.models:
            problem = Path(folder) / f"{model}.npz"
            weights = first_weights(model, options.task.shape, options.task.seed)
            write_problem(options.task, model, weights, problem)
            task = stored_task(options.task, problem) | {"model": model}
            if options.rounds:
                console.print(times(options, workers, task))
            if options.losses:
                console.print(losses(options.task.steps, workers, task))
    console.print(machine("jax", "torch"))


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
