"""Steps between the rounds of local SGD, in two processes, with and without a delay on their link.

    python -m benchmarks.local_steps      # needs root on Linux; with PyTorch if it is installed

Each process has one core. A run is one round; the contenders take turns, with and without delay.
"""

import contextlib
import dataclasses
import statistics
import sys
from collections import defaultdict

import numpy as np
from rich.table import Table

from benchmarks.harness.delay import delayed_link
from benchmarks.harness.driver import (
    contender,
    missing,
    skipped_without_links,
)
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.namespaces import linked_workers
from jdml.recipes.options import Count, Options, Positive, run

CONTENDERS = {
    "Trainer": ("jdml", {}),
    "Trainer, local_steps=False": ("jdml", {"local_steps": False}),
    "PyTorch, no mean of the loss": ("torch", {}),
}


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Times local steps over a link with delay."""

    delay_ms: Positive = 100.0
    """Delay in each direction."""
    every: Count = 40
    """Steps of a round; at least 3."""
    repeats: Count = 4
    """Runs of each contender, with and without delay."""


def measure(config: Config) -> dict[str, dict[float, list[np.ndarray]]]:
    """For each contender, delay and run: the seconds of steps 2 to ``every``, ``[2, steps]``."""
    programs = ["jdml"] if missing(["torch"]) else ["jdml", "torch"]
    found: dict[str, dict[float, list[np.ndarray]]] = defaultdict(lambda: defaultdict(list))
    with linked_workers(2) as workers, contextlib.ExitStack() as stack:
        set_delay, crews = stack.enter_context(delayed_link(workers)), {}
        for program in programs:
            processes = contender(f"local_steps.worker_{program}", workers, {}, pin=True)
            crews[program] = stack.enter_context(processes)
        stack.callback(set_delay, 0.0)
        for repeat in range(config.repeats + 1):  # the first compiles
            print(f"run {repeat} of {config.repeats}", file=sys.stderr)
            for name, (program, options) in CONTENDERS.items():
                if program not in crews:
                    continue
                for delay in (0.0, config.delay_ms)[:: (-1) ** repeat] if repeat else (0.0,):
                    set_delay(delay / 1000)
                    times = crews[program].ask(
                        "train", steps=config.every + 1, every=config.every, **options
                    )
                    found[name][delay] += [np.diff(times)[:, 1:]] if repeat else []
    return found


@skipped_without_links()
def main(config: Config) -> None:
    if config.every < 3:
        raise ValueError(f"--every {config.every} leaves no step between rounds; give 3 or more.")
    found = measure(config)
    delayed = f"with {config.delay_ms:g} ms"
    table = Table("", "step, ms", delayed, "ratio (least to most)", "round's step, ms", delayed)
    for name, runs in found.items():
        steps = [[x[:, :-1].mean() for x in runs[delay]] for delay in (0.0, config.delay_ms)]
        rounds = [[x[:, -1].mean() for x in runs[delay]] for delay in (0.0, config.delay_ms)]
        ratios = np.divide(steps[1], steps[0])
        table.add_row(
            name,
            *(f"{1000 * statistics.median(x):.1f}" for x in steps),
            f"{np.median(ratios):.2f} ({ratios.min():.2f} to {ratios.max():.2f})",
            *(f"{1000 * statistics.median(x):.0f}" for x in rounds),
        )
    console = console_of_tables()
    console.print(table)
    console.print(
        f"Medians over {config.repeats} runs of the mean step between rounds, with logging. "
        + machine("jax", "torch")
    )


if __name__ == "__main__":
    run(main, Config)
