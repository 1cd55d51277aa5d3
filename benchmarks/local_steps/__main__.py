"""Rounds of local SGD and ADMM in two processes, with and without a delay on their link.

    python -m benchmarks.local_steps      # needs root on Linux; with PyTorch if it is installed

Each process has one core. The contenders take turns. A run's first round is not timed, so every
timed round also pays for whatever the round before it has left to do.

TCP's windows are kept open between rounds; otherwise they can add a second to any contender.
"""

import contextlib
import dataclasses
import sys
from collections import defaultdict
from typing import Any

import numpy as np
from rich.table import Table

from benchmarks.harness.delay import delayed_link, keep_windows_open
from benchmarks.harness.driver import contender, missing, skipped_without_links
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.namespaces import linked_workers
from jdml.recipes.options import Count, Options, Positive, run

CONTENDERS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "local-sgd": ("Trainer, local SGD", "jdml", {}),
    "admm": ("Trainer, ADMM", "jdml", {"method": "admm"}),
    "prefetched": ("Trainer, local SGD, read ahead", "jdml", {"prefetches": True}),
    "prefetched-admm": (
        "Trainer, ADMM, read ahead",
        "jdml",
        {"method": "admm", "prefetches": True},
    ),
    "waiting": ("Trainer, local SGD, local_steps=False", "jdml", {"local_steps": False}),
    "torch": ("PyTorch, local SGD, no mean of the loss", "torch", {}),
}
"""For each short name: the name in the table, the program and its options."""


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Times local steps over a link with delay."""

    delay_ms: Positive = 100.0
    """Delay in each direction."""
    every: Count = 20
    """Steps of a round; at least 2."""
    rounds: Count = 3
    """Timed rounds of a run."""
    repeats: Count = 3
    """Runs of each contender, with and without delay."""
    contenders: tuple[str, ...] = tuple(CONTENDERS)
    """Some of local-sgd, admm, prefetched, prefetched-admm, waiting and torch."""
    open_windows: bool = True
    """Whether TCP keeps its windows open between rounds; if not, it has this machine's settings."""


def measure(config: Config, delay_ms: float) -> dict[str, np.ndarray]:
    """For each contender, the seconds of its steps, ``[repeats, rounds, every]``.

    A step lasts from the request for its batch to the next request, on average over the processes.
    Each call starts new processes, because TCP adapts slowly to a delay that changes.
    """
    chosen = [CONTENDERS[x] for x in config.contenders if x != "torch" or not missing(["torch"])]
    found: dict[str, list[np.ndarray]] = defaultdict(list)
    with linked_workers(2) as workers, contextlib.ExitStack() as stack:
        if config.open_windows:
            keep_windows_open(workers)
        set_delay, crews = stack.enter_context(delayed_link(workers)), {}
        set_delay(delay_ms / 1000)
        for program in dict.fromkeys(program for _, program, _ in chosen):
            processes = contender(f"local_steps.worker_{program}", workers, {}, pin=True)
            crews[program] = stack.enter_context(processes)
        stack.callback(set_delay, 0.0)
        for repeat in range(config.repeats + 1):  # the first compiles, and opens TCP's windows
            print(f"{delay_ms:g} ms: run {repeat} of {config.repeats}", file=sys.stderr)
            steps = (config.rounds + 1 if repeat else 1) * config.every + 1
            for name, program, options in chosen:
                times = crews[program].ask("train", steps=steps, every=config.every, **options)
                seconds = np.diff(times).mean(axis=0).reshape(-1, config.every)
                found[name] += [seconds[1:]] if repeat else []
    return {name: np.array(runs) for name, runs in found.items()}


@skipped_without_links()
def main(config: Config) -> None:
    if config.every < 2:
        raise ValueError(f"--every {config.every} leaves no step between rounds; give 2 or more.")
    if unknown := [x for x in config.contenders if x not in CONTENDERS]:
        raise ValueError(f"--contenders takes some of {', '.join(CONTENDERS)}, got {unknown[0]}.")
    delayed = f"with {config.delay_ms:g} ms"
    table = Table("ms", "step", delayed, "last step", delayed, "whole round", delayed)
    without, with_delay = measure(config, 0.0), measure(config, config.delay_ms)
    for name in without:
        seconds = np.array([without[name], with_delay[name]])  # [delays, runs, rounds, every]
        columns = seconds[..., :-1].mean(-1), seconds[..., -1], seconds.sum(-1)
        medians = np.median(np.mean(columns, axis=-1), axis=-1)
        cells = [f"{1000 * x:.0f}" for x in medians.flat]
        if name.endswith("read ahead"):  # Its requests for batches show only when a round begins.
            cells[:4] = [""] * 4
        table.add_row(name, *cells)
    console = console_of_tables()
    console.print(table)
    console.print(
        f"A step within a round, the step that ends it, and all {config.every}, with logging; "
        f"medians over {config.repeats} runs of the mean of {config.rounds} rounds. "
        + machine("jax", "torch")
    )


if __name__ == "__main__":
    run(main, Config)
