"""The contenders' programs, and how one run of them is measured."""

import contextlib
import json
import statistics
import uuid
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.fine_tune.task import TIMEOUT_S
from benchmarks.harness import driver
from benchmarks.harness.crew import Crew
from benchmarks.harness.namespaces import linked_workers, shape
from benchmarks.harness.s3_server import s3_server


class Program(NamedTuple):
    """A module ``worker_MODULE``, the packages that it needs, and how its processes run."""

    module: str
    needs: tuple[str, ...] = ()
    alone: bool = False
    bucket: bool = False
    syncer: bool = False
    """Whether a further process runs beside the S3 server."""


PROGRAMS = {
    "jdml-alone": Program("island", alone=True),
    "torch-alone": Program("local", ("torch",), alone=True),
    "torch-diloco": Program("local", ("torch",)),
    "gradientmail": Program("gradientmail", ("torch", "gradientmail"), bucket=True, syncer=True),
    "islands": Program("island", bucket=True),
}


def parse(contender: str) -> tuple[Program, dict[str, Any]]:
    """Splits ``"PROGRAM steps=N peak=RATE NAME=VALUE ..."``; a value is JSON or a word."""
    name, *pairs = contender.split()
    settings = {}
    for key, _, value in (pair.partition("=") for pair in pairs):
        settings[key] = value
        with contextlib.suppress(ValueError):
            settings[key] = json.loads(value)
    if name not in PROGRAMS or not {"steps", "peak"} <= settings.keys():
        raise ValueError(f"{contender!r}: expected {'|'.join(PROGRAMS)} steps=N peak=RATE ...")
    return PROGRAMS[name], settings


class Result(NamedTuple):
    """One run, from the first step of any worker until all have the last model."""

    contender: str
    loss: float
    seconds: float
    cpu_seconds: float
    """The sum over its processes, without the S3 server."""
    sent_bytes: float
    """On the interface of the worker that sent most."""


class Testbed(contextlib.ExitStack):
    """Linked machines. Processes start when a run needs them, and then wait for further runs."""

    def __init__(self, model: Path, rows: Path, num_workers: int) -> None:
        super().__init__()
        self._task = {"model": model, "rows": rows}
        self._host, *self._workers = self.enter_context(linked_workers(1 + num_workers))
        self._crews: dict[Program, Crew] = {}
        self._access: dict[str, str] = {}

    def run(self, contender: str, rate: float) -> Result:
        """Trains over links of ``rate`` Mbit/s in each direction, and then validates."""
        program, settings = parse(contender)
        crew = self._crew(program)
        crew.ask("prepare", run=uuid.uuid4().hex, **settings)
        shape(self._workers, rate, both_ways=True)
        readings = np.array(crew.ask("run"))  # [process, began or ended, counter]
        shape(self._workers, None, both_ways=True)
        loss = statistics.mean(x for losses in crew.ask("validate") for x in losses)
        began, ended = readings[: len(self._workers), :, 0].T  # a syncer leaves later
        _, cpu_seconds, sent = (readings[:, 1] - readings[:, 0]).T
        seconds = ended.max() - began.min()
        return Result(contender, loss, seconds, cpu_seconds.sum(), sent[: len(began)].max())

    def _crew(self, program: Program) -> Crew:
        if program.bucket and not self._access:
            self._access = self.enter_context(s3_server(self._host))
        if program not in self._crews:
            crew = driver.contender(
                f"fine_tune.worker_{program.module}",
                self._workers[:1] if program.alone else self._workers,
                self._task,
                pin=True,
                helper=self._host if program.syncer else None,
                env=driver.environment() | self._access,
                timeout_s=TIMEOUT_S,
            )
            self._crews[program] = self.enter_context(crew)
        return self._crews[program]
