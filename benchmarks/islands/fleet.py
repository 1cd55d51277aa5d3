"""The processes of the islands. Each is a fork of one that has imported all packages."""

import atexit
import concurrent.futures
import contextlib
import json
import multiprocessing
import os
import shutil
import socket
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax

from benchmarks.islands.stores import Place
from jdml.runtime.exit_on_failure import note_failure

Program = Callable[[str, str, Path], int]
"""Gets an island's name, its store and its folder; returns the exit status."""

_FORKS = multiprocessing.get_context("forkserver")


def preload(module: str) -> None:
    """Names the module whose imports all processes share; call it before the first is started."""
    _FORKS.set_forkserver_preload([module, "s3fs"])


def call_in[T](place: Place, function: Callable[..., T], *arguments: Any) -> T:
    """Calls a function in a new process at this place."""
    with concurrent.futures.ProcessPoolExecutor(1, _FORKS, place.enter) as pool:
        return pool.submit(function, *arguments).result()


class Runner:
    """Starts an island of ``count`` processes, as often as needed, and reads what it reports.

    Attributes:
      processes: Those of its last start.
      anchors: The lines of its ``rounds.jsonl``, over all starts.
    """

    def __init__(
        self, program: Program, name: str, place: Place, scratch: Path, count: int = 1
    ) -> None:
        self.name, self.folder = name, scratch / name
        self._program, self._place, self._count = program, place, count
        self.processes: list[Any] = []
        self.anchors: list[dict[str, Any]] = []
        self._read = self._before = 0

    def start(self) -> None:
        """Starts its processes, which connect to each other as under ``jdml launch``."""
        self.end()
        self._before, count = len(self.anchors), self._count
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        self.processes = []
        for rank in range(count):
            environment = {"JAX_PLATFORMS": "cpu"}
            if count > 1:
                environment |= {
                    "JDML_COORDINATOR": f"127.0.0.1:{port}",
                    "JDML_NUM_PROCESSES": str(count),
                    "JDML_PROCESS_ID": str(rank),
                }
            own = self._program, self.name, self._place, self.folder, self._log(rank), environment
            self.processes.append(_FORKS.Process(target=_main, args=own))
            self.processes[-1].start()

    def end(self) -> None:
        """Kills the processes that are left."""
        for process in self.processes:
            process.kill()
            process.join()
        self.read()

    def signal(self, number: int, rank: int | None = None) -> None:
        """Sends a signal to one of its processes, or to all."""
        for process in self.processes if rank is None else [self.processes[rank]]:
            with contextlib.suppress(ProcessLookupError):
                if process.is_alive():
                    os.kill(process.pid, number)

    def lose_folder(self) -> None:
        """Kills it and removes its checkpoints, like the loss of a rented machine."""
        self.end()
        shutil.rmtree(self.folder, ignore_errors=True)
        self._read = 0

    def read(self) -> None:
        """Adds the complete lines that are new to ``anchors``."""
        with contextlib.suppress(FileNotFoundError), (self.folder / "rounds.jsonl").open() as file:
            file.seek(self._read)
            new, end, _ = file.read().rpartition("\n")
            self._read += len(new + end)
            self.anchors += map(json.loads, new.splitlines())

    @property
    def codes(self) -> list[int | None]:
        """The exit status of each process; None while it runs."""
        return [process.exitcode for process in self.processes]

    @property
    def has_joined(self) -> bool:
        """Whether it has obtained an anchor since its last start."""
        return len(self.anchors) > self._before

    def last_words(self) -> str:
        """The last line of each process."""
        logs = (self._log(rank).read_text(errors="replace") for rank in range(len(self.processes)))
        return " | ".join(log.strip().rpartition("\n")[2] for log in logs)

    def _log(self, rank: int) -> Path:
        return self.folder.with_name(f"{self.name}-{rank}.log")


def run_all(runners: Sequence[Runner]) -> None:
    """Runs commands of one process each to their end."""
    try:
        for runner in runners:
            runner.start()
        while any(x.codes != [0] for x in runners):
            if failed := next((x for x in runners if x.codes[0]), None):
                raise RuntimeError(f"{failed.folder}: {failed.last_words()}")
            time.sleep(0.5)
    finally:
        for runner in runners:
            runner.end()


def _main(
    program: Program, name: str, place: Place, folder: Path, log: Path, environment: dict[str, str]
) -> None:
    place.enter()
    os.environ.update(environment)
    written = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(written, 1)
    os.dup2(written, 2)
    try:
        status = program(name, place.store, folder)
    except BaseException:
        traceback.print_exc()
        status = 1
        note_failure(status)
    atexit._run_exitfuncs()  # multiprocessing does not call them
    # Python 3.13 removes JAX's own exit function from a fork. Without this wait for the others,
    # process 0 can end first, which aborts them.
    jax.distributed.shutdown()
    sys.exit(status)
