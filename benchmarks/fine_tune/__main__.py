"""Measures how soon several machines on slow links fine-tune to the loss of one machine.

``python -m benchmarks.fine_tune``. Each worker is a process with one core in a network namespace.
All contenders use the same weights, rows of text (``task.py``), clipping and Adam, and a learning
rate that falls to zero within their own number of steps. The first contender's validation loss is
the goal; another's time counts if its last model is at least as good. The clock runs from the
first step until all workers have that model. Loading, compiling and validating are outside it.

A contender is ``"PROGRAM steps=N peak=RATE NAME=VALUE ..."``, with the steps of each worker:

- ``jdml-alone``, ``torch-alone``: one machine;
- ``torch-diloco``: over Gloo; takes ``every``, ``bits``, and the outer ``rate`` and ``momentum``;
- ``gradientmail``: through an S3 server; takes the fields of ``gradientmail.DiLoCo``;
- ``islands``: through an S3 server; takes ``every``, and the arguments of ``islands.dense``.

The default contenders are the best of a few trials, for two workers at 50 Mbit/s.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import tyro
from rich.table import Table

from benchmarks.fine_tune import task
from benchmarks.fine_tune.contender import Result, Testbed, parse
from benchmarks.harness.driver import missing, skipped_without_links
from benchmarks.harness.machine import console_of_tables, machine


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    contenders: tuple[str, ...] = (
        "jdml-alone steps=200 peak=2e-4",
        "torch-alone steps=200 peak=2e-4",
        "torch-diloco steps=140 peak=2e-4 every=32 bits=4",
        "gradientmail steps=150 peak=2e-4 sync_every=30 fragments=3 overlap_steps=10 "
        "outer_lr=1 outer_momentum=0 merge=WeightedMean",
        "islands steps=148 peak=2e-4",
    )
    """The first one sets the goal."""
    rate: float = 50.0
    """Bandwidth of a worker's link in each direction, in Mbit/s."""
    num_workers: int = 2
    """Each needs a core of its own."""
    seed: int = 0
    """Selects the held-out rows, and the order of the others."""
    out: Path = Path("runs/benchmark_fine_tune")
    """Folder for the tokens."""


def report(results: Sequence[Result]) -> Table:
    """One row for each run; only one that reached the first's loss is compared with it."""
    first = results[0]
    table = Table("contender", "loss", "seconds", "sooner", "processor seconds", "MB sent")
    table.title = f"Time to a loss of {first.loss:.4f}"
    for run in results:
        table.add_row(
            run.contender,
            f"{run.loss:.4f}",
            f"{run.seconds:.1f}",
            f"{first.seconds / run.seconds:.2f} ×" if run.loss <= first.loss else "not reached",
            f"{run.cpu_seconds:.1f}",
            f"{run.sent_bytes / 1e6:.0f}",
        )
    return table


def main(options: Options) -> None:
    """Measures the contenders that can run here, and prints a table."""
    if missing([task.TEXT]):
        sys.exit(f"{task.TEXT} is not installed: make bench-peers BENCHMARKS=fine_tune")
    try:
        programs = [parse(contender)[0] for contender in options.contenders]
    except ValueError as error:
        sys.exit(str(error))
    results = []
    with Testbed(*task.prepare(options.out, options.seed), options.num_workers) as testbed:
        for contender, program in zip(options.contenders, programs, strict=True):
            if absent := missing(program.needs):
                print(f"{contender} skipped: {absent[0]} is not installed", file=sys.stderr)
                continue
            print(f"{contender} ...", file=sys.stderr)
            results.append(testbed.run(contender, options.rate))
    if not results:
        sys.exit("No contender has run.")
    table = report(results)
    table.caption = machine("jax", "torch", "gradientmail")
    console_of_tables().print(table)


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
