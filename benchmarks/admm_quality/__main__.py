"""The steps that ``consensus_admm`` with its defaults needs on IID data, relative to local SGD.

    python -m benchmarks.admm_quality [--models MLP] [--optimizers AdamW] [--workers 2] [--seeds 0]

Both methods get the same first weights, batches, inner optimizer and period. The goals are the
losses that local SGD has reached after 50, 60, 70 and 80 % of the run, as a mean over the seeds.
ADMM's rules were developed with other seeds, and without the model ``transformer``.

The classifiers need Debian's package ``dataset-fashion-mnist``. The model ``noise-free`` learns the
outputs of a smaller network, so its loss falls towards 0.
"""

import dataclasses
import itertools
from pathlib import Path

import numpy as np
import tyro
from rich.table import Table

from benchmarks.admm_quality.models import MODELS
from benchmarks.admm_quality.training import (
    FASHION_MNIST,
    OPTIMIZERS,
    LocalSteps,
    Setting,
    draw_problem,
    train,
)
from benchmarks.harness.machine import console_of_tables, machine

NUM_LOSSES = 20
GOALS = slice(9, 16, 2)


@dataclasses.dataclass(frozen=True)
class Options:
    """Trains each model with each optimizer and number of workers, by both methods."""

    data: Path = FASHION_MNIST
    models: tuple[str, ...] = tuple(MODELS)
    optimizers: tuple[str, ...] = tuple(OPTIMIZERS)
    workers: tuple[int, ...] = (2, 8)
    seeds: tuple[int, ...] = (4, 5, 6)
    steps: int = 480
    period: int = 8


def count_parts(losses: np.ndarray, goals: np.ndarray) -> float:
    """The parts of a run until the losses reach each goal, summed; infinite if they do not."""
    total = 0.0
    for goal in goals:
        if not (reached := np.flatnonzero(losses <= goal)).size:
            return np.inf
        last_two = slice(max(reached[0] - 1, 0), reached[0] + 1)
        total += np.interp(-goal, -losses[last_two], np.arange(1, len(losses) + 1)[last_two])
    return total


def compare(options: Options, model: str, optimizer: str, workers: int, decays: bool) -> str:
    """Returns a cell of the table."""
    setting = Setting(options.steps, OPTIMIZERS[optimizer][1], decays)
    problems = [draw_problem(options.data, model, workers, options.steps, x) for x in options.seeds]

    def mean_losses(is_admm: bool) -> np.ndarray:
        method = LocalSteps(optimizer, is_admm)
        return np.mean(
            [train(model, method, options.period, NUM_LOSSES, x, setting) for x in problems], 0
        )

    local, admm = mean_losses(False), mean_losses(True)
    goals = np.minimum.accumulate(local)[GOALS]
    steps = count_parts(admm, goals) / count_parts(local, goals)
    return f"{steps:.2f} ({admm[-1] / local[-1] - 1:+.1%})"


def main(options: Options) -> None:
    """Prints the table."""
    if options.steps % (NUM_LOSSES * options.period) or options.steps <= 0:
        raise SystemExit(f"--steps must be a multiple of {NUM_LOSSES} times --period.")
    caption = "ADMM's steps, and in brackets its last loss, relative to local SGD's"
    table = Table(
        "model", "optimizer", "workers", "decaying rate", "constant rate", caption=caption
    )
    console = console_of_tables()
    for case in itertools.product(options.models, options.optimizers, options.workers):
        row = [*map(str, case), *(compare(options, *case, decays) for decays in (True, False))]
        console.print(*row, sep=" | ")
        table.add_row(*row)
    console.print(table, machine("jax"), sep="\n")


if __name__ == "__main__":
    main(tyro.cli(Options))
