"""The processes of all contenders for one task, on two linked machines."""

import contextlib
import dataclasses
import sys
from collections.abc import Mapping, Sequence

from benchmarks.harness.crew import Crew
from benchmarks.harness.driver import contender
from benchmarks.harness.namespaces import LinkedWorker, shape
from benchmarks.time_to_loss.curve import Point, of_slowest, with_first_steps
from benchmarks.time_to_loss.results import Run
from benchmarks.time_to_loss.task import Task
from benchmarks.time_to_loss.worker import Setting

BURST = 80_000
"""Bytes that an idle link passes at once; the default would be a third of a message in int8."""


class Testbed(contextlib.ExitStack):
    """Starts a program's processes when they are first needed, once for each of its ``pythons``."""

    def __init__(
        self, task: Task, workers: Sequence[LinkedWorker], pythons: Mapping[str, Sequence[str]]
    ) -> None:
        super().__init__()
        self.task, self.workers, self.pythons = task, workers, pythons
        self._crews: dict[str, dict[str, Crew]] = {}

    def crews(self, program: str) -> dict[str, Crew]:
        """The processes of a program, by the library that they have."""
        if program not in self._crews:
            task = {"kind": type(self.task).__name__, "fields": dataclasses.asdict(self.task)}
            module = f"time_to_loss.worker_{program}"
            started = [
                self.enter_context(contender(module, self.workers, task, pin=True, python=python))
                for python in self.pythons[program]
            ]
            self._crews[program] = {crew.ask("library")[0]: crew for crew in started}
        return self._crews[program]

    def run(
        self, setting: Setting, rate: float | None, seed: int, goal: float, steps: int | None = None
    ) -> list[Run]:
        """Runs a setting with each library of its program, until the goal or for ``steps``."""
        shape(self.workers, rate, burst=BURST)
        runs = []
        for library, crew in self.crews(setting.program).items():
            answers = crew.ask("run", setting=vars(setting), seed=seed, goal=goal, steps=steps)
            curve = with_first_steps(of_slowest([[Point(*x) for x in own] for own in answers]))
            runs.append(Run(setting, library, rate, seed, goal, curve))
            link, last = f"{rate:g} Mbit/s" if rate else "no limit", curve[-1]
            print(
                f"{library}, {setting.label}, {link}, seed {seed}: loss {last.loss:.4f} "
                f"after {last.step} steps and {last.seconds:.2f} s",
                file=sys.stderr,
            )
        return runs
