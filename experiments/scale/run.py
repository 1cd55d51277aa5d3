"""A thousand workers in virtual time: throughput, staleness and loss, and the simulation's cost.

python experiments/scale/run.py --help
"""

import itertools
import runpy
import time
from functools import cache, partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
from rich.console import Console

from experiments.hosts import require_one_host
from experiments.pace.methods import SEARCH, Method, method
from experiments.pace.task import Digits, digits
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.scale.config import Config
from experiments.scale.report import cost_table, effort_table, plot, training_table
from experiments.tuning import tune
from jdml.communicate.cost import Link
from jdml.communicate.pace import (
    Arrivals,
    Network,
    ProximalTerm,
    Server,
    SgdWorker,
    Task,
    VirtualClock,
    VirtualRun,
    heavy_tailed,
    simulate,
)

Row = dict[str, Any]


class Nothing(Task):
    """A task without computation, to measure only the simulation."""

    def __init__(self, params: Any) -> None:
        self._update = jax.tree.map(np.zeros_like, params)

    def init(self, worker: int, params: Any) -> Any:
        return ()

    def step(
        self, worker: int, params: Any, state: Any, index: int, towards: ProximalTerm | None = None
    ) -> tuple[Any, Any, Any]:
        return self._update, state, 0.0


def main(config: Config) -> None:
    """Runs both parts; writes two tables and a picture."""
    require_one_host("simulates time", instead="backup_workers")
    console = make_console()
    problem = digits(config.workers[-1], config.batch, config.hidden, config.seed)
    small = {"w": np.zeros(8, np.float32)}
    console.print(
        f"A network of {sum(x.size for x in problem.params.values()):,} parameters on digits. The "
        "workers' step times are heavy-tailed, with a median of one virtual second."
    )
    cases = itertools.product((small, problem.params), config.workers, config.methods)
    costs = [
        cost(config, *case)
        for case in track(
            cases, "timing the simulator", console, lambda x: f"{x[1]:,} workers: {x[2]}"
        )
    ]
    runs: list[Row] = []
    rows: list[Row] = []
    search = SEARCH.unless_given(config.learning_rate)
    for name in track(config.methods, "training", console):
        _, (told, evaluations) = tune(partial(train, config, problem, name), final_loss, search)
        runs.append(told)
        rows += ({"method": name, **row} for row in evaluations)
    write_report(config, costs, runs, rows, console)


def final_loss(result: tuple[Row, list[Row]]) -> list[float]:
    """The score of a result of :func:`train`."""
    _, evaluations = result
    return [evaluations[-1]["loss"]]


@cache
def times(tail: float) -> Arrivals:
    """Times of a step, with median 1."""
    return heavy_tailed(tail, 2 ** (-1 / tail))


def start(
    config: Config, params: Any, count: int, chosen: Method, make_task: Any, **limits: Any
) -> tuple[VirtualRun, Server]:
    """Starts a run."""
    server = Server(params, chosen.rule, count, now=VirtualClock())
    task = make_task(chosen.tx)
    run = simulate(
        server,
        [SgdWorker(k, task) for k in range(count)],
        times(config.tail),
        seed=config.seed,
        **limits,
    )
    return run, server


def cost(config: Config, params: Any, count: int, name: str) -> Row:
    """Events that this process simulates per second, without gradients."""
    task = Nothing(params)
    chosen = method(name, count, SEARCH.start)
    simulate_events = partial(start, config, params, count, chosen, lambda tx: task)
    simulate_events(num_events=1)  # compiles the model of times
    began = time.perf_counter(), time.process_time()
    run, _ = simulate_events(num_events=config.events)
    wall, process = time.perf_counter() - began[0], time.process_time() - began[1]
    return {
        "method": name,
        "workers": count,
        "parameters": sum(x.size for x in params.values()),
        "events": run.num_events,
        "wall_seconds": wall,
        "process_seconds": process,
    }


def train(config: Config, problem: Digits, name: str, rate: float) -> tuple[Row, list[Row]]:
    """A summary of the run with its cost, and a row for each evaluation."""
    before, began = resident(), time.perf_counter()
    run, server = start(
        config,
        problem.params,
        config.workers[-1],
        method(name, config.workers[-1], rate),
        problem.make_task,
        virtual_seconds=config.virtual_seconds,
        network=Network(Link(config.latency_virtual_seconds, float("inf"))),
        evaluate=problem.loss,
        evaluate_every_virtual_seconds=config.virtual_seconds / config.evaluations,
    )
    wall = time.perf_counter() - began
    applied = server.staleness
    told = {
        "method": name,
        "learning_rate": rate,
        "virtual_seconds": run.virtual_seconds,
        "updates": applied.total(),
        "refused": run.refused,
        "staleness": sum(k * n for k, n in applied.items()) / max(applied.total(), 1),
        "waiting": float(np.mean(run.waiting_virtual_seconds)) / run.virtual_seconds,
        "events": run.num_events,
        "wall_seconds": wall,
        "grown_bytes": resident() - before,
    }
    rows = [
        {"virtual_seconds": e.virtual_seconds, "version": e.version, "loss": e.value}
        for e in run.evaluations
    ]
    return told, rows


def resident() -> int:
    """Resident memory of this process in bytes."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4096


def write_report(
    config: Config, costs: list[Row], runs: list[Row], rows: list[Row], console: Console
) -> None:
    """Writes ``metrics.jsonl``, ``summary.txt`` (also printed) and ``scale.png``."""
    tables = [training_table(config, runs, rows), effort_table(runs), cost_table(config, costs)]
    show(console, *tables)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "runs.jsonl": partial(write_rows, runs),
        "costs.jsonl": partial(write_rows, costs),
        "scale.png": partial(plot, config, rows),
    }
    write_results(config.out, tables, files, console)
