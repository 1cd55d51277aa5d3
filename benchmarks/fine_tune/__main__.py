"""Measures the time until a pretrained model has learned a task, over slow links.

``python -m benchmarks.fine_tune``. SmolLM2-135M learns to write docstrings. The workers are
processes in network namespaces, with one thread each. All contenders start from the same weights,
and use the same documents in the same order, clipping, Adam and learning rates. They are:

- ``islands CODEC every H``: :mod:`jdml.islands` through an S3 server; CODEC may be ``sparse``;
- ``exact``, ``CODEC + EF``, ``local steps + CODEC + EF every H``, ``DiLoCo every H``: jdml on one
  mesh;
- ``torch f32``, ``torch fp16``: DistributedDataParallel with ``transformers`` and ``peft``;
- ``torch local bf16 every H``: PyTorch with local steps, whose changes are averaged in 16 bits;
- ``torch torchft every H``: torchft's DiLoCo with the plain mean as its outer step.

``lockstep.run`` and ``islands.run`` say how the time is taken. Each run is stored in ``--out``, and
is not repeated.
"""

from __future__ import annotations

import importlib.util
import re
import sys
from dataclasses import dataclass, field
from pathlib import Path

import tyro
from rich.table import Table

from benchmarks.fine_tune import islands, lockstep
from benchmarks.fine_tune.contender import ISLANDS, TORCH, Point, Record
from benchmarks.fine_tune.problem import Task, stored_problem
from benchmarks.machine import console_of_tables, machine
from benchmarks.namespaces import NamespacesUnavailable


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    task: Task = field(default_factory=Task)
    contenders: tuple[str, ...] = (
        "islands int2 every 11",
        "torch local bf16 every 11",
        "torch local bf16 every 22",
        "torch f32",
    )
    """The table compares each with the first."""
    rate: float = 50.0
    """Bandwidth of a worker's link, in Mbit/s."""
    target: float = 2.87
    """Validation loss to reach, nats per token of an answer: 1 % above the final loss of the exact
    exchange. With 0 all train to the end."""
    delay_ms: float = 0.0
    """Delay between an island and the server, in each direction."""
    island_steps: int | None = None
    """Ends the islands' job early; the learning rates remain those of task.steps."""
    out: Path = Path("runs/benchmark_fine_tune")
    """Folder for the weights, the batches and the results."""


def measure(name: str, options: Options) -> Record:
    """The stored run of a contender with these options, or a new one."""
    task, console = options.task, console_of_tables()
    steps = options.island_steps or task.steps
    settings = [name, task.fingerprint(), f"{options.rate:g}", f"{options.target:g}"]
    if name.startswith(ISLANDS):
        settings += [f"{options.delay_ms:g}", str(steps)]
    file = options.out / (re.sub(r"[^\w.]+", "-", " ".join(settings)) + ".json")
    if file.exists():
        return Record.load(file)
    problem = stored_problem(task, options.out)

    def tell(point: Point) -> None:
        console.print(f"{name}: {point.steps:g} steps, {point.seconds:.1f} s, {point.loss:.4f}")

    console.print(f"{name}: starting ...")
    common = name, task, problem, options.rate, options.target, tell
    if name.startswith(ISLANDS):
        record = islands.run(*common, options.delay_ms / 1000, steps)
    else:
        record = lockstep.run(*common)
    record.machine = machine("jax", "torch", "torchft")
    record.save(file)
    return record


def report(records: list[Record], options: Options) -> Table:
    """One row for each contender."""
    table = Table(
        title=f"Time to {options.target:g} over {options.rate:g} Mbit/s",
        caption="\n".join(sorted({record.machine for record in records})),
    )
    table.add_column("contender", no_wrap=True)
    for heading in ("steps", "seconds", "/ the first's", "waiting", "MB a step", "last loss"):
        table.add_column(heading, justify="right")
    first = records[0].reached(options.target)
    for record in records:
        point = record.reached(options.target)
        table.add_row(
            record.name,
            f"{point.steps:g}" if point else "",
            f"{point.seconds:.0f}" if point else "not reached",
            f"{point.seconds / first.seconds:.2f}" if point and first else "",
            "" if record.waiting is None else f"{100 * record.waiting:.0f} %",
            f"{record.sent_bytes / 1e6:.1f}",
            f"{record.points[-1].loss:.4f}",
        )
    return table


def main(options: Options) -> int:
    """Measures the contenders that can run here, and prints a table."""
    console, records = console_of_tables(), []
    for name in options.contenders:
        needs = [x for x in ("torch", "torchft") if name.startswith(TORCH) and x in name.split()]
        if missing := [x for x in needs if importlib.util.find_spec(x) is None]:
            console.print(f"{name} skipped: {missing[0]} is not installed", markup=False)
            continue
        try:
            records.append(measure(name, options))
        except NamespacesUnavailable as error:
            console.print(f"{name} skipped: {error}", markup=False)
    if records:
        console.print(report(records, options))
    return 0


if __name__ == "__main__":
    sys.exit(main(tyro.cli(Options)))
