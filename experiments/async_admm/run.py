"""Compares asynchronous with synchronous ADMM if some workers are slow.

python experiments/async_admm/run.py --help
"""

import contextlib
import itertools
import runpy
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
from rich.console import Console

from experiments.admm.convex import Problem, logistic
from experiments.async_admm.config import RHOS, Config
from experiments.async_admm.report import named, plot, table_of
from experiments.async_admm.task import Minimise
from experiments.float64 import avoid_tpus
from experiments.hosts import require_one_host
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from jdml.communicate.pace import (
    AdmmWorker,
    Applied,
    Arrivals,
    NotFinite,
    ProximalTerm,
    Server,
    VirtualClock,
    async_admm,
    heavy_tailed,
    log_normal,
    simulate,
)

Row = dict[str, Any]


class Setting(NamedTuple):
    """What distinguishes a run: the model of times, S, τ, the seed and ρ."""

    clock: str
    reports: int
    age: int
    seed: int
    rho: float


class TargetReachedError(Exception):
    """Ends a simulation early."""


def main(config: Config) -> None:
    """Runs every barrier with every model of times; writes a table and a picture."""
    require_one_host("simulates time", instead="admm")
    console = make_console()
    avoid_tpus(console)
    rows: list[Row] = []
    with jax.enable_x64(True):
        problems = {seed: logistic(config.workers, config.ridge, seed) for seed in config.seeds}
        tasks = {s: Minimise(p, config.workers, config.solver_steps) for s, p in problems.items()}
        first = config.seeds[0]
        console.print(
            f"Logistic regression on {config.workers} workers. Time is simulated: a local "
            "minimization takes a median of one virtual second."
        )
        difference = same(config, problems[first], tasks[first])
        console.print(
            f"Largest difference between S = {config.workers}, τ = 1 and synchronous ADMM in 20 "
            f"rounds: {difference:.1g}"
        )
        variants = itertools.product(config.clocks, config.barriers)
        for clock, barrier in track(
            variants, "solving", console, lambda x: f"{x[0]}: {named(config, x[1])}"
        ):
            candidates = [Setting(clock, *barrier, first, rho) for rho in RHOS]
            rho = config.rho or find_fastest(config, problems[first], tasks[first], candidates).rho
            for seed in config.seeds:
                setting = Setting(clock, *barrier, seed, rho)
                solved = solve(config, problems[seed], tasks[seed], setting)
                rows += (setting._asdict() | row for row, _ in solved)
    write_report(config, rows, console)


@cache
def times(config: Config, clock: str) -> Arrivals:
    """Times to solve a worker's problem; the median of a normal worker is 1."""
    if clock == "heavy tails":
        return heavy_tailed(config.tail, 2 ** (-1 / config.tail))
    slower = {0: config.slowdown} if clock == "one slow worker" else {}
    return log_normal(config.sigma, slower=slower)


def find_fastest(
    config: Config, problem: Problem, task: Minimise, candidates: list[Setting]
) -> Setting:
    """The setting that first reaches the target; if none does, the one that ends closest to it."""
    limit = config.virtual_seconds
    ranks = {}
    # The best is usually in the middle, and no later run needs to last longer.
    middle = len(candidates) // 2
    for setting in candidates[middle:] + candidates[:middle]:
        rounds = solve(config, problem, task, setting, stops_at_target=True, virtual_seconds=limit)
        end = rounds[-1][0] if rounds else {"gap": np.inf}
        if end["gap"] <= config.target:
            limit = end["virtual_seconds"]
            ranks[setting] = (limit, end["gap"])
        else:
            ranks[setting] = (np.inf, np.nan_to_num(end["gap"], nan=np.inf))
    return min(ranks, key=ranks.__getitem__)


def solve(
    config: Config,
    problem: Problem,
    task: Minimise,
    setting: Setting,
    *,
    stops_at_target: bool = False,
    **limits: float,
) -> list[tuple[Row, Any]]:
    """A row and z for each round: its end, and the distance of z from the central solution."""
    clock, reports, age, seed, rho = setting
    workers = [AdmmWorker(k, task, every=1) for k in range(config.workers)]
    rounds: list[tuple[Row, Any]] = []
    now = VirtualClock()

    def look(applied: Applied) -> None:
        if applied.version == len(rounds):
            return  # another report in the same round
        z, before = server.params, rounds[-1][1] if rounds else problem.start
        apart = sum(squares(w.params, z) for w in workers if w.params is not None)
        row = {
            "round": applied.version,
            "virtual_seconds": float(now.virtual_seconds),
            "gap": problem.objective(z) / problem.best - 1,
            "primal": apart**0.5,
            "dual": rho * (config.workers * squares(z, before)) ** 0.5,
        }
        rounds.append((row, z))
        if stops_at_target and row["gap"] <= config.target:
            raise TargetReachedError

    rule = async_admm(reports, age, rho, problem.prox)
    server = Server(problem.start, rule, config.workers, now=now, on_applied=look)
    limits = limits or {"virtual_seconds": config.virtual_seconds}
    with contextlib.suppress(TargetReachedError, NotFinite):
        simulate(server, workers, times(config, clock), seed=seed, **limits)
    return rounds


def squares(x: Any, y: Any) -> float:
    """``|x - y|^2`` over all leaves."""
    return sum(float(np.sum((x[k] - y[k]) ** 2)) for k in y)


def same(config: Config, problem: Problem, task: Minimise, num_rounds: int = 20) -> float:
    """Maximum difference of z between S = N, τ = 1 and synchronous ADMM."""
    setting = Setting(config.clocks[0], config.workers, 1, 0, config.rho or RHOS[0])
    rounds = solve(config, problem, task, setting, num_versions=num_rounds)
    reference = in_step(config, problem, task, setting.rho, num_rounds)
    return max(
        float(np.max(np.abs(z[k] - expected[k])))
        for (_, z), expected in zip(rounds, reference, strict=True)
        for k in z
    )


def in_step(
    config: Config, problem: Problem, task: Minimise, rho: float, num_rounds: int
) -> Iterator[Any]:
    """z of each round of Boyd et al. 2011, section 7.1, implemented without a server or a clock."""
    z: Any = problem.start
    xs = [z] * config.workers
    us = [jax.tree.map(np.zeros_like, z)] * config.workers
    for _ in range(num_rounds):
        for k, (x, u) in enumerate(zip(xs, us, strict=True)):
            centre = jax.tree.map(np.subtract, z, u)
            move, *_ = task.step(k, x, (), 0, ProximalTerm(rho, centre))
            xs[k] = jax.tree.map(np.add, x, move)
        mean = jax.tree.map(
            lambda *v: sum(v) / config.workers,
            *[jax.tree.map(np.add, x, u) for x, u in zip(xs, us, strict=True)],
        )
        z = jax.tree.map(np.asarray, problem.prox(mean, 1 / (config.workers * rho)))
        us = [jax.tree.map(lambda u, x, z: u + x - z, u, x, z) for u, x in zip(us, xs, strict=True)]
        yield z


def write_report(config: Config, rows: list[Row], console: Console) -> None:
    """Writes ``metrics.jsonl``, ``summary.txt`` (also printed) and ``async_admm.png``."""
    tables = [table_of(config, clock, rows) for clock in config.clocks]
    show(console, *tables)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "async_admm.png": partial(plot, config, rows),
    }
    write_results(config.out, tables, files, console)
