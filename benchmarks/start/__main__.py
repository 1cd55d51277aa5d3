"""The seconds until the first loss of ``Trainer.fit``, beside a plain program with ``nnx.jit``.

    python -m benchmarks.start

Each contender starts twice in one folder, each time in a new process. The first start has an empty
compilation cache. In the second, the Trainer resumes from the checkpoint of a preemption; the plain
program only finds its compiled programs, and is the floor of a restart. Imports are not counted.
"""

import collections
import itertools
import tempfile

import numpy as np
import tyro
from rich.console import Console
from rich.table import Table

from benchmarks.harness.machine import machine
from benchmarks.harness.scripts import run_script


def main(layers: tuple[int, ...] = (8, 80), devices: int = 2, rounds: int = 3) -> None:
    """Times the starts in turns.

    Args:
      layers: The depths of the model.
      devices: The simulated devices, over which FSDP shards it.
      rounds: How often each start is timed.
    """
    console, found = Console(), collections.defaultdict(list)
    console.print(machine("jax"))
    for depth, _, name in itertools.product(layers, range(rounds), ("nnx.jit", "Trainer")):
        with tempfile.TemporaryDirectory() as folder:
            for start in ("first", "second"):
                run = run_script("benchmarks.start.contender", [name, depth, devices], folder)
                figures = list(map(float, run.last_line.split()))
                found[str(depth), name, start].append(figures)
                console.print(f"{depth} layers, {name}, {start} start: {figures[0]:.1f} s")
    table = Table("layers", "program", "start", "median, s", "least, s", "processor s", "loss")
    for names, runs in found.items():
        (seconds, processor, loss), least = np.median(runs, axis=0), min(runs)[0]
        table.add_row(*names, f"{seconds:.1f}", f"{least:.1f}", f"{processor:.1f}", f"{loss:.4f}")
    console.print(table)


if __name__ == "__main__":
    tyro.cli(main)
