"""Seconds of a step of ``jdml finetune`` over fast links, beside DistributedDataParallel.

``python -m benchmarks.fine_tune.step``. SmolLM2-135M learns to write docstrings; the workers are
processes in network namespaces, with one thread each.

jdml has the command's defaults. PyTorch has fused Adam, and exchanges its buckets during the
backward pass: in float32 beside ``--codec none``, and through its fp16 hook beside any other codec.
The two programs take turns, and need up to 17 GB together when they train all weights.
"""

import contextlib
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import tyro
from rich.table import Table

from benchmarks.fine_tune.problem import Task, processes
from benchmarks.harness.crew import Crew
from benchmarks.harness.driver import missing, skipped_without_links, train
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.namespaces import LinkedWorker, linked_workers, shape


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    task: Task = field(default_factory=Task)
    codecs: tuple[str, ...] = ("none", "int8")
    """Values of the command's --codec."""
    rates: tuple[float, ...] = (1000.0, 200.0)
    """Bandwidths of a worker's link, in Mbit/s."""
    rounds: int = 5
    """Timed steps of each program, for each codec and rate."""
    out: Path = Path("runs/benchmark_fine_tune")
    """Folder for the weights and the batches."""


@contextlib.contextmanager
def started(
    program: str, name: str, workers: Sequence[LinkedWorker], options: Options
) -> Iterator[Crew]:
    """The processes of a program, after a first step that compiles and allocates."""
    print(f"{program}, {name}: starting ...", file=sys.stderr)
    with processes(program, workers, options.task, options.out) as crew:
        crew.ask("start", name=name)
        train(crew, 1)
        yield crew


def in_turns(crews: Sequence[Crew], rounds: int) -> tuple[np.ndarray, np.ndarray]:
    """Seconds, and bytes that a worker sent: ``[crews, rounds]`` each.

    A turn has two steps, and the second one is timed. While a program waits, a virtual machine may
    return its free memory to the host. Getting it back can take a second, unlike in training.
    """
    seconds, sent = np.zeros((2, len(crews), rounds))
    for round in range(rounds):
        for number, crew in enumerate(crews):
            (_, seconds[number, round]), _, sent[number, round] = train(crew, 2)
    return seconds, sent


def summarize(seconds: np.ndarray, sent: np.ndarray) -> list[str]:
    """The medians of jdml, of DDP and of their ratio, and the ratio's range."""
    ratios = seconds[1] / seconds[0]
    medians = np.median([seconds[0], sent[0] / 1e6, seconds[1], sent[1] / 1e6, ratios], 1)
    return [*(f"{x:.2f}" for x in medians), f"{ratios.min():.2f} to {ratios.max():.2f}"]


def measure(options: Options) -> Table:
    """One row per codec and rate; the speed is the median of the ratios within a round."""
    table = Table(
        "--codec", "DDP sends", "Mbit/s", "jdml, s", "MB per step", "DDP, s", "MB per step",
        "speed / DDP's", "range",
        title="A step, medians",
        caption=machine("jax", "torch"),
    )  # fmt: skip
    with linked_workers(options.task.num_workers) as workers:
        for codec in options.codecs:
            hook = "f32" if codec == "none" else "fp16"
            shape(workers, None)
            with (
                started("torch", hook, workers, options) as theirs,
                started("recipe", codec, workers, options) as ours,
            ):
                for rate in options.rates:
                    shape(workers, rate)
                    cells = summarize(*in_turns([ours, theirs], options.rounds))
                    table.add_row(codec, hook, f"{rate:g}", *cells)
    return table


def main(options: Options) -> None:
    """Measures, and prints a table."""
    if missing(["torch"]):
        sys.exit("PyTorch is not installed: make bench-peers BENCHMARKS=fine_tune.step")
    console_of_tables().print(measure(options))


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
