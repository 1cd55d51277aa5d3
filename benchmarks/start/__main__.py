"""The seconds until the first loss of ``Trainer.fit`` and ``jdml.jit``, beside ``nnx.jit``.

    python -m benchmarks.start

Each contender starts twice in one folder, each time in a new process. The first start has an empty
compilation cache. In the second, the Trainer resumes from the checkpoint of a preemption; the
others only find their compiled programs, and ``jdml.jit`` its plan. Imports are not counted.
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

CONTENDERS = ("Trainer", "jdml.jit", "step.init")


def main(layers: tuple[int, ...] = (8, 32, 80), devices: int = 2, rounds: int = 3) -> None:
    """Times the starts in turns.

    Args:
      layers: The depths of the model.
      devices: The simulated devices, over which FSDP shards it.
      rounds: How often each start is timed.
    """
    console, found = Console(), collections.defaultdict(list)
    console.print(machine("jax"))
    for depth, _, name in itertools.product(layers, range(rounds), ("nnx.jit", *CONTENDERS)):
        with tempfile.TemporaryDirectory() as folder:
            for start in ("first", "second"):
                run = run_script("benchmarks.start.contender", [name, depth, devices], folder)
                figures = list(map(float, run.last_line.split()))
                found[str(depth), name, start].append(figures)
                times = f"{figures[0]:.1f} s, {figures[1]:.1f} processor s"
                console.print(f"{depth} layers, {name}, {start} start: {times}")
    headers = "layers", "start", "contender", "s", "nnx.jit, s", "ratio", "ratio of processor s"
    table = Table(*headers, "relative difference of losses", caption="median (least) of the rounds")
    for depth, start, name in itertools.product(map(str, layers), ("first", "second"), CONTENDERS):
        runs = [np.array(found[depth, x, start]) for x in (name, "nnx.jit")]
        own, plain = (np.median(x, axis=0) for x in runs)
        times = (f"{np.median(x[:, 0]):.1f} ({x[:, 0].min():.1f})" for x in runs)
        ratios = (f"{x:.2f}" for x in (own / plain)[:2])
        # In its second start the Trainer has taken a step, and the plain program has not.
        difference = f"{abs(own[2] / plain[2] - 1):.0e}" if start == "first" else ""
        table.add_row(depth, start, name, *times, *ratios, difference)
    console.print(table)


if __name__ == "__main__":
    tyro.cli(main)
