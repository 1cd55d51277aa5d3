"""Compares synchronous, stale-synchronous and asynchronous SGD: loss against time at eight paces.

python experiments/pace/run.py --help
"""

import contextlib
import runpy
from collections import Counter
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import numpy as np
from rich.console import Console

from experiments.hosts import require_one_host
from experiments.pace.config import Config
from experiments.pace.methods import Method, method
from experiments.pace.report import plot, table_of
from experiments.pace.task import Digits, digits
from experiments.pace.wall import in_processes, in_threads, session
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from jdml.communicate.pace import (
    Arrivals,
    Server,
    SgdWorker,
    VirtualClock,
    heavy_tailed,
    log_normal,
    simulate,
)

Row = dict[str, Any]


def main(config: Config) -> None:
    """Runs every method with every model of delays; writes a table and a picture."""
    require_one_host("simulates time or uses threads", instead="backup_workers")
    console = make_console()
    console.print(
        f"A network on digits; {config.num_workers} workers, each with {config.batch} images per "
        f"step; learning rate {config.learning_rate:g}. Times are in {config.unit}."
    )
    seeds = config.seeds if config.backend == "virtual" else config.seeds[:1]
    variants = [(c, m, s) for c in config.clocks for m in config.methods for s in seeds]
    rows: list[Row] = []
    runs: list[Row] = []
    # Ray forks the process, which must happen before JAX starts threads.
    with session(config) if config.backend == "ray" else contextlib.nullcontext():
        problems = {
            seed: digits(config.num_workers, config.batch, config.hidden, seed) for seed in seeds
        }
        for clock, name, seed in track(
            variants, "training", console, lambda x: f"{x[0]}: {x[1]}, seed {x[2]}"
        ):
            of_run = {"backend": config.backend, "clock": clock, "method": name, "seed": seed}
            told, evaluations = train(config, problems[seed], clock, name, seed)
            runs.append(of_run | told)
            rows += (of_run | row for row in evaluations)
    write_report(config, rows, runs, console)


@cache
def delays(config: Config, clock: str) -> Arrivals:
    """Delays of each step; the median of a normal worker is 1."""
    if clock == "one slow worker":
        return log_normal(config.sigma, slower={0: config.slowdown})
    return heavy_tailed(config.tail, 2 ** (-1 / config.tail))


def train(
    config: Config, problem: Digits, clock: str, name: str, seed: int
) -> tuple[Row, Iterator[Row]]:
    """A summary of the run, and a row for each evaluation."""
    chosen = method(name, config.num_workers, config.learning_rate, config.compensation)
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
    told = {
        "updates": applied.total(),
        "refused": run.refused,
        "staleness": sum(k * n for k, n in applied.items()) / max(applied.total(), 1),
        "most_stale": max(applied, default=0),
        "waiting": float(np.mean(waited)) / length,
        column: length,
    }
    return told, ({column: e[0], "version": e.version, "loss": e.value} for e in run.evaluations)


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
