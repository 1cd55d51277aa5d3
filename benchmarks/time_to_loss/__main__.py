"""Seconds to a validation loss over slow links: ``jdml.Trainer`` beside PyTorch.

    python -m benchmarks.time_to_loss    # needs root on Linux, PyTorch and dataset-fashion-mnist

Two processes, each with one core and a link of its own, train an MLP. All methods of a seed have
the same first weights and batches, and take turns. Every run goes over the limited link until it
reaches the goal. Its clock starts after the first step, and stops while a validation loss is
computed. The start of each program is measured apart.
"""

import contextlib
import dataclasses
import itertools
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import tyro

from benchmarks.harness.crew import Crew
from benchmarks.harness.driver import contender, skipped_without_links
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.namespaces import LinkedWorker, linked_workers, shape
from benchmarks.time_to_loss.curve import Curve, Point
from benchmarks.time_to_loss.problem import NUM_WORKERS, Split, Task
from benchmarks.time_to_loss.report import Runs, draw, table
from benchmarks.time_to_loss.settings import COMPARISONS, TUNING_SEED, Comparison, candidates
from benchmarks.time_to_loss.worker import Setting

BURST = 80_000
"""Bytes that an idle link passes at once; the default would be a third of a message in int8."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Time to a validation loss."""

    task: Task = dataclasses.field(default_factory=Task)
    comparisons: tuple[Literal["all-reduce", "local", "unlike"], ...] = tuple(COMPARISONS)
    """An exchange in every step; local steps; local steps of workers with five classes each."""
    programs: tuple[Literal["jdml", "torch"], ...] = ("jdml", "torch")
    rates: tuple[float, ...] = (200, 1000)
    """Mbit/s of each link."""
    seeds: tuple[int, ...] = (1, 2, 3)
    tune: bool = False
    """Instead, try all settings of each method with the seed 0, and without a limit."""
    torch_python: str = sys.executable
    """The interpreter that has PyTorch."""
    out: Path = Path("runs/time_to_loss")
    """Folder for the curves and their picture."""


class Testbed(contextlib.ExitStack):
    """The processes of both programs, which start when they are first needed."""

    def __init__(self, options: Options, workers: Sequence[LinkedWorker]) -> None:
        super().__init__()
        self.options, self.workers = options, workers
        self.crews: dict[str, Crew] = {}

    def run(self, setting: Setting, split: Split, seed: int, steps: int) -> Curve:
        """The curve of the first worker; validations make the workers wait for each other."""
        if setting.program not in self.crews:
            self._start(setting)
        crew = self.crews[setting.program]
        curves = crew.ask("run", setting=vars(setting), split=split, seed=seed, steps=steps)
        return [Point(*point) for point in curves[0]]

    def _start(self, setting: Setting) -> None:
        program, begin = setting.program, time.perf_counter()
        python = self.options.torch_python if program == "torch" else sys.executable
        module, task = f"time_to_loss.worker_{program}", vars(self.options.task)
        crew = contender(module, self.workers, task, pin=True, python=python)
        self.crews[program] = self.enter_context(crew)
        self.run(setting, "random", TUNING_SEED, steps=1)
        seconds = time.perf_counter() - begin
        print(f"{setting.name}: {seconds:.1f} s from the launch to the end of a run of one step")

    def tune(self, comparison: Comparison) -> Runs:
        """Runs every candidate of each method."""
        tried = itertools.chain.from_iterable(map(candidates, comparison.settings))
        steps = self.options.task.steps
        return {str(x): [self.run(x, comparison.split, TUNING_SEED, steps)] for x in tried}

    def measure(self, comparison: Comparison) -> dict[float, Runs]:
        """Runs each method with each seed at each rate."""
        options, (split, settings) = self.options, comparison
        shape(self.workers, None)
        for setting in settings:  # compiles all that a run needs
            self.run(setting, split, TUNING_SEED, 2 * options.task.eval_every)
        runs = {rate: {x.name: [] for x in settings} for rate in options.rates}
        for seed, rate, setting in itertools.product(options.seeds, options.rates, settings):
            shape(self.workers, rate, burst=BURST)
            curve = self.run(setting, split, seed, options.task.steps)
            runs[rate][setting.name].append(curve)
            print(f"{setting.name}, {rate:g} Mbit/s, seed {seed}: {curve[-1]}", file=sys.stderr)
        return runs


def main(options: Options) -> None:
    """Measures, prints the tables, and draws."""
    console, goal, results = console_of_tables(), options.task.goal, {}
    if not options.task.data.is_dir():
        sys.exit(
            f"There is no folder {options.task.data}; install Debian's package "
            "dataset-fashion-mnist, or pass the folder of its four files as --task.data."
        )
    with linked_workers(NUM_WORKERS) as workers, Testbed(options, workers) as testbed:
        for name in options.comparisons:
            split, settings = COMPARISONS[name]
            chosen = Comparison(split, tuple(x for x in settings if x.program in options.programs))
            if options.tune:
                console.print(table(name, testbed.tune(chosen), goal))
                continue
            results[name] = testbed.measure(chosen)
            for rate, runs in results[name].items():
                console.print(table(f"{name}, {rate:g} Mbit/s", runs, goal))
            options.out.mkdir(parents=True, exist_ok=True)
            (options.out / "curves.json").write_text(json.dumps(results))
            draw(results, goal, options.out / "time_to_loss.png")
    console.print(machine("jax", "torch"))


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
