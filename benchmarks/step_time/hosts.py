"""What it costs a steady step that the processes agree on its batch.

    python -m benchmarks.hosts --processes 2 4 8

Each process has one CPU device and trains a model of one weight, so that nearly all of a step's
time is overhead. A run on a loader, whose batches are compared, is set beside a run on global
arrays, which are not. The operations on the coordinator are counted at its client, in all processes
together; they do not depend on the machine's load. The watchdog, whose reports are limited by time
and not by steps, is switched off.
"""

import argparse
import itertools
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

WARM_UP = 10


class CountingClient:
    """The coordinator's client, which counts its calls."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.calls = 0

    def __getattr__(self, name: str) -> Any:
        self.calls += 1
        return getattr(self._client, name)


def work(folder: Path, num_steps: int) -> None:
    """One process of the job; the first prints a row for each kind of batches."""
    import jax.numpy as jnp
    import numpy as np
    import optax
    from jax._src import distributed
    from jax.experimental import multihost_utils
    from rich.console import Console

    from jdml import sharding, train
    from jdml.aggregate import mean_gradients
    from jdml.train.running.settings import HookResult

    me, num_processes = sharding.initialize(stall_timeout=0)
    mesh = sharding.make_mesh({"data": -1})
    client = distributed.global_state.client = CountingClient(distributed.global_state.client)
    tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))
    made = train.make_step(lambda w, x, key: (jnp.mean((w - x) ** 2), {}), tx, mesh)
    own = np.full(8, me, np.float32)
    placed = sharding.global_batch(own, mesh)
    sources = {"global arrays": lambda number: placed, "a loader": itertools.repeat(own)}
    marks: list[tuple[float, int]] = []

    def between(state: Any, number: int, metrics: Any, stopping: Any) -> HookResult:
        marks.append((time.perf_counter(), client.calls))
        return HookResult(state, number)

    for name, batches in sources.items():
        marks.clear()
        options: Any = {"between": between, "save_every": 0, "console": Console(quiet=True)}
        train.run(made, np.float32(0), batches, folder / name, WARM_UP + num_steps, **options)
        times, calls = zip(*marks[WARM_UP:], strict=True)
        total = multihost_utils.process_allgather(np.int32(calls[-1] - calls[0])).sum()
        milliseconds = 1e3 * statistics.median(np.diff(times))
        if me == 0:
            print(f"| {num_processes} | {name} | {total / num_steps:.2f} | {milliseconds:.2f} |")


def main() -> None:
    """Starts a job for each number of processes."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--processes", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--work", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        work(options.work, options.steps)
        return
    print("| processes | batches | operations on the coordinator a step | ms a step, median |")
    print("|---:|---|---:|---:|", flush=True)
    for count in options.processes:
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, "-m", "jdml", "launch", "-n", str(count), "--"]
            command += [
                "-m",
                "benchmarks.hosts",
                "--work",
                folder,
                "--steps",
                str(options.steps),
            ]
            output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
        rows = [line.removeprefix("[0] ") for line in output.splitlines() if "] | " in line]
        print("\n".join(rows), flush=True)


if __name__ == "__main__":
    main()
