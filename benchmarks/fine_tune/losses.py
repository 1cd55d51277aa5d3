"""The loss that each method reaches when SmolLM2-135M learns to write docstrings, on one mesh.

``python -m benchmarks.fine_tune.losses``. ``jdml choose --task fine-tuning`` ranks by these losses.
The docstrings are those of Python's library, so compare only runs with one version of Python.
"""

from dataclasses import dataclass, field
from pathlib import Path

import tyro
from rich.table import Table

from benchmarks.fine_tune.problem import Task, processes
from benchmarks.harness.driver import final_loss, skipped_without_links
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.namespaces import linked_workers


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    task: Task = field(default_factory=lambda: Task(num_workers=4, steps=30))
    methods: tuple[str, ...] = (
        "exact",
        "int8 + EF",
        "int4 + EF",
        "local steps + int4 + EF every 10",
        "local steps + int2 + EF every 10",
        "DiLoCo every 10",
    )
    """The table compares each with the first."""
    out: Path = Path("runs/benchmark_fine_tune")
    """Folder for the weights and the batches."""


def last_loss(method: str, options: Options) -> float:
    """The validation loss after all steps."""
    with (
        linked_workers(options.task.num_workers) as workers,
        processes("jdml", workers, options.task, options.out) as crew,
    ):
        return final_loss(crew, method, options.task.steps)


def main(options: Options) -> None:
    """Measures, and prints a table."""
    losses = [last_loss(method, options) for method in options.methods]
    table = Table("method", "loss", "above the first", caption=machine("jax"))
    for method, loss in zip(options.methods, losses, strict=True):
        table.add_row(method, f"{loss:.4f}", f"{100 * (loss / losses[0] - 1):.2f} %")
    console_of_tables().print(table)


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
