"""The validation loss that each compression of gradients costs: ``python -m benchmarks.decoder``.

Four processes train a decoder of 3.1 million parameters with AdamW. Every method starts from the
same weights, and gets the same tokens in the same order. It needs root on Linux.
"""

import dataclasses
import tempfile
from pathlib import Path

import tyro
from rich.table import Table

from benchmarks.decoder.problem import IN_BACKWARD, ONE_BIT_ADAM, Task, write_problem
from benchmarks.harness.driver import contender, final_loss, skipped_without_links, stored_task
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.methods import method
from benchmarks.harness.namespaces import linked_workers


@dataclasses.dataclass(frozen=True)
class Options:
    """The loss with compressed gradients."""

    task: Task = dataclasses.field(default_factory=Task)
    methods: tuple[str, ...] = (
        "exact",
        "int8",
        "int4",
        "int4 + EF",
        "one_bit + EF",
        "top 1 % + int8 + EF all_gather",
        "power_sgd 4",
        ONE_BIT_ADAM,
    )
    """Each is compared with the first."""


def main(options: Options) -> dict[str, float]:
    """Trains with each method; prints and returns the losses."""
    task = options.task
    for name in set(options.methods) - {ONE_BIT_ADAM}:
        method(name.removesuffix(IN_BACKWARD))  # refuses an unknown name
    with linked_workers(task.num_workers) as workers, tempfile.TemporaryDirectory() as folder:
        write_problem(task, problem := Path(folder, "problem.npz"))
        with contender("decoder.worker_jdml", workers, stored_task(task, problem)) as crew:
            losses = {name: final_loss(crew, name, task.steps) for name in options.methods}
    first, title = options.methods[0], f"After {task.steps} steps"
    table = Table("method", task.unit, f"above {first}", title=title, caption=machine("jax"))
    for name, loss in losses.items():
        table.add_row(name, f"{loss:.4f}", f"{loss / losses[first] - 1:.2%}")
    console_of_tables().print(table)
    return losses


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
