"""The seconds of a whole training script, from Python's start to its exit.

    make bench-peers BENCHMARKS=whole_fit

Each script trains the same MLP on one CPU device, and evaluates it ten times. The scripts take
turns, each in a process of its own, in an empty folder and with an empty compilation cache.
"""

import importlib.util
import statistics
import tempfile

import tyro
from rich.console import Console
from rich.table import Table

from benchmarks.harness.machine import machine
from benchmarks.harness.scripts import Timed, run_script

SCRIPTS = {"Trainer.fit": "trainer", "Keras": "keras", "nnx.jit": "nnx", "jax.jit": "jit"}


def main(steps: int = 3000, rounds: int = 3) -> None:
    """Runs all scripts.

    Args:
      steps: The steps of each script, a multiple of ten.
      rounds: How often each script runs.
    """
    console, has_keras = Console(), importlib.util.find_spec("keras") is not None
    console.print(machine("jax", *["keras"] * has_keras))
    if not has_keras:
        console.print("Keras is not installed, and is left out; make bench-peers installs it.")
    runs: dict[str, list[Timed]] = {x: [] for x in SCRIPTS if has_keras or x != "Keras"}
    for number in range(rounds):
        for name, found in runs.items():
            with tempfile.TemporaryDirectory() as folder:
                module = f"benchmarks.whole_fit.with_{SCRIPTS[name]}"
                found.append(run_script(module, [steps], folder))
            console.print(f"round {number + 1}, {name}: {found[-1].seconds:.1f} s")
    table = Table("script", "median, s", "least, s", "processor s", "validation accuracy")
    for name, found in runs.items():
        table.add_row(
            name,
            f"{statistics.median(x.seconds for x in found):.1f}",
            f"{min(x.seconds for x in found):.1f}",
            f"{statistics.median(x.processor_seconds for x in found):.1f}",
            f"{float(found[-1].last_line):.3f}",
        )
    console.print(table)


if __name__ == "__main__":
    tyro.cli(main)
