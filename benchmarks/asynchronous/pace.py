"""Asynchronous training: ``python -m benchmarks.pace [--json FILE] [row ...]``.

The rows measure the cost of the server, the effect of a straggler on the other workers, and the
speed of the simulation. Each value is the median of several runs. The throughput of workers is
measured with computations that sleep, so that it depends on the waiting and not on the number of
cores.

``benchmarks/asynchronous/pace_ray.py`` adds more rows if Ray is installed.
"""

import argparse
import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from benchmarks.asynchronous import pace_ray
from benchmarks.asynchronous.pace_figure import NUM_LEAVES, Figure, fifty_megabytes
from benchmarks.harness.machine import console_of_tables, machine
from jdml.communicate.pace import (
    Rule,
    Server,
    SgdWorker,
    ShardedServer,
    Task,
    VirtualClock,
    add,
    asynchronous,
    run_threads,
    simulate,
)
from jdml.communicate.pace.runner import Connection
from jdml.runtime.storage import replace_text

TRIES = 15
STEP_SECONDS = 0.01
STRAGGLER_SECONDS = 2.0
NUM_EVENTS = 100_000


def push_and_pull(server: Any, tries: int = TRIES) -> list[float]:
    """Seconds of a push and the following pull by one worker, which reads every element."""
    updates = [fifty_megabytes(seed) for seed in (1, 2)]
    line = Connection(server, 0)
    version = line.pull().version
    seconds = []
    for i in range(tries + 2):
        update = updates[i % 2]
        began = time.perf_counter()
        line.push(*line.encode(update), version)
        snapshot = line.pull()
        seconds.append(time.perf_counter() - began)
        version = snapshot.version
    return seconds[2:]


def server_row() -> list[Figure]:
    params, rule = fifty_megabytes(), Rule(asynchronous(), add(0.25))
    megabytes = sum(x.nbytes for x in params.values()) / 1e6
    one = statistics.median(push_and_pull(Server(params, rule, 1)))
    four = statistics.median(push_and_pull(ShardedServer(params, rule, 1, 4)))
    leaves, update = list(params.values()), list(fifty_megabytes(1).values())
    in_place = []
    for _ in range(TRIES):
        began = time.perf_counter()
        for x, u in zip(leaves, update, strict=True):
            x += np.float32(0.25) * u
        in_place.append(time.perf_counter() - began)
    floor = statistics.median(in_place)
    return [
        Figure(
            "push and pull, one server",
            1e3 * one,
            "ms",
            note=f"{megabytes:.0f} MB in {NUM_LEAVES} leaves, "
            f"{one / floor:.2f} of NumPy's x += 0.25 u ({1e3 * floor:.0f} ms)",
        ),
        Figure("push and pull, four servers", 1e3 * four, "ms", note="shards joined for reading"),
    ]


class Still(Task):
    """A task that takes no time and does not change the parameters."""

    def __init__(self, size: int = 1) -> None:
        self.update = {"w": np.zeros(size, np.float32)}

    def init(self, worker: int, params: Any) -> Any:
        return ()

    def step(self, worker: int, params: Any, state: Any, index: int, towards: Any = None) -> Any:
        return self.update, state, 0.0


def straggler_row() -> list[Figure]:
    """Compares three workers that run with a fourth, ten times slower one, with three alone."""

    def pushes_per_second(num_workers: int) -> float:
        server = Server({"w": np.zeros(1, np.float32)}, Rule(asynchronous(), add()), num_workers)
        workers = [SgdWorker(k, Still()) for k in range(num_workers)]
        times = np.array([[STEP_SECONDS] * 3 + [10 * STEP_SECONDS]])
        done = run_threads(
            server,
            workers,
            seconds=STRAGGLER_SECONDS,
            slow_down=times[:, :num_workers],
            rehearse=False,
        )
        return float(done.num_pushes[:3].sum() / done.wall_seconds)

    pairs = [(pushes_per_second(3), pushes_per_second(4)) for _ in range(3)]
    alone, together = (statistics.median(column) for column in zip(*pairs, strict=True))
    kept = statistics.median(b / a for a, b in pairs)
    return [
        Figure(
            "three fast workers beside a slow one",
            kept,
            "of alone",
            f"asynchronous, {1e3 * STEP_SECONDS:g} ms a step, the fourth 10 times that: "
            f"{together:.0f} of {alone:.0f} pushes/s",
        )
    ]


def virtual_row() -> list[Figure]:
    figures = []
    for num_workers in (32, 1000):
        rates = []
        for seed in range(3):
            rule = Rule(asynchronous(), add())
            params = {"w": np.zeros(1, np.float32)}
            server = Server(params, rule, num_workers, now=VirtualClock())
            workers = [SgdWorker(k, Still()) for k in range(num_workers)]
            # Times come from a recorded trace, so that drawing them with JAX is not measured.
            times = np.random.default_rng(seed).lognormal(0.0, 0.5, (64, num_workers))
            began = time.perf_counter()
            done = simulate(server, workers, times, num_events=NUM_EVENTS)
            rates.append(done.num_events / (time.perf_counter() - began))
        figures.append(
            Figure(
                f"virtual time, {num_workers} workers",
                statistics.median(rates),
                "events/s",
                f"{NUM_EVENTS} events, no gradients",
            )
        )
    return figures


ROWS: dict[str, Callable[[], list[Figure]]] = {
    "server": server_row,
    "straggler": straggler_row,
    "virtual": virtual_row,
}
"""Functions that measure one or more rows, by name."""


def rows() -> dict[str, Callable[[], list[Figure]]]:
    """The rows of this file, and those that need Ray."""
    return ROWS | pace_ray.ROWS


def main() -> None:
    known = rows()
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("rows", nargs="*", help=f"some of {', '.join(known)}; all by default")
    parser.add_argument("--json", type=Path, help="where to write the figures")
    arguments = parser.parse_args()
    unknown = set(arguments.rows) - set(known)
    if unknown:
        raise SystemExit(
            f"unknown rows: {', '.join(sorted(unknown))}; expected some of {', '.join(known)}"
        )
    figures = [figure for name in arguments.rows or known for figure in known[name]()]
    table = Table(title="Pace: medians", caption=machine("jax", "numpy", "ray", "torch"))
    for column in ("measured", "", "", "how"):
        table.add_column(column, justify="right" if column == "" else "left")
    for f in figures:
        value = f"{f.value:,.0f}" if f.value >= 100 else f"{f.value:.3g}"
        table.add_row(f.name, value, f.unit, f.note)
    console_of_tables().print(table)
    if arguments.json is not None:
        about = machine("jax", "numpy", "ray", "torch")
        measured = [f._asdict() for f in figures]
        text = json.dumps({"machine": about, "rows": measured}, indent=1)
        replace_text(arguments.json, f"{text}\n")


if __name__ == "__main__":
    main()
