"""Compares synchronous, stale-synchronous and asynchronous SGD: loss against time at eight paces.

python experiments/pace/run.py --help
"""

import contextlib
import itertools
import runpy
from collections import Counter
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import numpy as np
from rich.console import Console

from experiments.curves import reached
from experiments.hosts import require_one_host
from experiments.pace.config import Config
from experiments.pace.methods import Method, method
from experiments.pace.report import plot, table_of
from experiments.pace.task import Digits, digits
from experiments.pace.wall import in_processes, in_threads, session
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tuning import tune
from jdml.communicate.pace import (
    Arrivals,
    NotFinite,
    Server,
    SgdWorker,
    VirtualClock,
    heavy_tailed,
    log_normal,
    simulate,
)

Row = dict[str, Any]


class Run(NamedTuple):
    """One training: its summary, and a row for each evaluation."""

    summary: Row
    rows: list[Row]


def main(config: Config) -> None:
    """Runs every method with every model of delays; writes a table and a picture."""
    require_one_host("simulates time or uses threads", instead="backup_workers")
    console = make_console()
    console.print(
        f"A network on digits; {config.num_workers} workers, each with {config.batch} images per "
        f"step. Times are in {config.unit}."
    )
    seeds = config.seeds if config.backend == "virtual" else config.seeds[:1]
    variants = itertools.product(config.clocks, config.methods)
    rows: list[Row] = []
    runs: list[Row] = []
    # Ray forks the process, which must happen before JAX starts threads.
    with session(config) if config.backend == "ray" else contextlib.nullcontext():
        problems = {
            seed: digits(config.num_workers, config.batch, config.hidden, seed) for seed in seeds
        }
        for clock, name in track(variants, "training", console, ": ".join):
            with_rate = partial(train_all_seeds, config, problems, clock, name)
            _, best = tune(with_rate, partial(score, config), config.search)
            if not best:
                raise SystemExit(f"{name} diverges at the learning rates that were tried.")
            for run in best:
                runs.append(run.summary)
                rows += run.rows
    write_report(config, rows, runs, console)


def train_all_seeds(
    config: Config, problems: dict[int, Digits], clock: str, name: str, rate: float
) -> list[Run]:
    """A run of one method for each seed's problem; none if one of them diverges."""
    runs = []
    for seed, problem in problems.items():
        try:
            runs.append(train(config, problem, clock, name, rate, seed))
        except NotFinite:
            return []
    return runs


def score(config: Config, runs: list[Run]) -> tuple[float, float]:
    """Mean time to the target, and mean final loss, which ranks the rates that miss the target."""
    if not runs:
        return np.inf, np.inf
    column = config.unit.replace(" ", "_")
    times = [reached(run.rows, config.target, column) for run in runs]
    losses = [run.rows[-1]["loss"] for run in runs]
    return float(np.mean(times)), float(np.mean(losses))


@cache
def delays(config: Config, clock: str) -> Arrivals:
    """Delays of each step; the median of a normal worker is 1."""
    if clock == "one slow worker":
        return log_normal(config.sigma, slower={0: config.slowdown})
    return heavy_tailed(config.tail, 2 ** (-1 / config.tail))


def train(config: Config, problem: Digits, clock: str, name: str, rate: float, seed: int) -> Run:
    """Trains with one method, learning rate and seed."""
    chosen = method(name, config.num_workers, rate, config.compensation)
    model = delays(config, clock)
    if config.backend == "virtual":
        run, applied = in_virtual_time(config, problem, chosen, model, seed)
        waited, length = run.waiting_virtual_seconds, run.virtual_seconds
    else:
        if config.backend == "threads":
            run, applied = in_threads(config, problem, chosen, model, seed)
        else:
            run, applied = in_processes(config, problem, chosen, name, model, seed)
        waited, length = run.waiting_wall_seconds, run.wall_seconds
    column = config.unit.replace(" ", "_")
    of_run = {"backend": config.backend, "clock": clock, "method": name, "seed": seed}
    summary = of_run | {
        "learning_rate": rate,
        "updates": applied.total(),
        "refused": run.refused,
        "staleness": sum(k * n for k, n in applied.items()) / max(applied.total(), 1),
        "most_stale": max(applied, default=0),
        "waiting": float(np.mean(waited)) / length,
        column: length,
    }
    rows = [of_run | {column: e[0], "version": e.version, "loss": e.value} for e in run.evaluations]
    return Run(summary, rows)


def in_virtual_time(
    config: Config, problem: Digits, chosen: Method, model: Arrivals, seed: int
) -> tuple[Any, Counter[int]]:
    """The run, and the staleness of its updates."""
    task = problem.make_task(chosen.tx)
    server = Server(problem.params, chosen.rule, config.num_workers, now=VirtualClock())
    run = simulate(
        server,
        [SgdWorker(k, task) for k in range(config.num_workers)],
        model,
        virtual_seconds=config.length,
        evaluate=problem.loss,
        evaluate_every_virtual_seconds=config.length / config.evaluations,
        seed=seed,
    )
    return run, server.staleness


def write_report(config: Config, rows: list[Row], runs: list[Row], console: Console) -> None:
    """Writes ``metrics.jsonl``, ``runs.jsonl``, ``summary.txt`` (also printed) and ``pace.png``."""
    tables = [table_of(config, clock, rows, runs) for clock in config.clocks]
    show(console, *tables)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "runs.jsonl": partial(write_rows, runs),
        "pace.png": partial(plot, config, rows),
    }
    write_results(config.out / config.backend, tables, files, console)
