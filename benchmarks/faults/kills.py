"""Kills runs at random moments until they finish, and compares the final bits."""

import multiprocessing
import os
import random
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.faults import tiny
from jdml.train import STOPPED

PLACES = ("disk", "gs", "s3")
SIGNALS = (signal.SIGKILL, signal.SIGTERM)
LIMIT = 600.0  # maximum seconds of a run, on a busy machine


class Processes:
    """Starts runs as forks of a process that has already imported all packages."""

    def __init__(self, scratch: Path, program: Callable[[str], bool] = tiny.train) -> None:
        self._context = multiprocessing.get_context("forkserver")
        preloaded = ["benchmarks.faults.tiny", "jdml.custom_step", "jdml.train.saving.orbax"]
        self._context.set_forkserver_preload(preloaded)
        self._scratch = scratch
        self._program = program

    def start(
        self,
        folder: str | Sequence[str],
        count: int,
        only: int | None = None,
        special: Mapping[int, Mapping[str, str]] | None = None,
        **environment: str,
    ) -> list[Any]:
        """Starts the processes of one run, which connect to each other as under ``jdml launch``.

        Args:
          folder: The run's folder, or one for each process.
          count: Number of processes.
          only: Number of the only process to start.
          special: Further environment variables of some processes.
          environment: Environment variables of all processes.
        """
        folders = [folder] * count if isinstance(folder, str) else folder
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        started = []
        for rank in range(count) if only is None else [only]:
            found = {"JAX_PLATFORMS": "cpu", **environment, **(special or {}).get(rank, {})}
            if count > 1:
                found |= {
                    "JDML_COORDINATOR": f"127.0.0.1:{port}",
                    "JDML_NUM_PROCESSES": str(count),
                    "JDML_PROCESS_ID": str(rank),
                }
            log = str(self._scratch / f"log-{rank}.txt")
            Path(log).unlink(missing_ok=True)
            process = self._context.Process(
                target=tiny.main, args=(self._program, folders[rank], log, found)
            )
            process.start()
            started.append(process)
        return started

    def log(self, rank: int) -> str:
        """The output of a process of the last run."""
        return (self._scratch / f"log-{rank}.txt").read_text(errors="replace")


def end(processes: list[Any], grace: float) -> list[int | None]:
    """Waits for all to end; after a failure the others have limited time, as with the launcher."""
    deadline = time.monotonic() + grace
    while any(p.is_alive() for p in processes) and time.monotonic() < deadline:
        if any(p.exitcode not in (None, 0, STOPPED) for p in processes):
            deadline = min(deadline, time.monotonic() + 3)
        time.sleep(0.02)
    for process in processes:
        if process.is_alive():
            process.kill()
        process.join()
    return [p.exitcode for p in processes]


def undisturbed(processes: Processes, folder: str, count: int) -> tuple[Any, float]:
    """The result of a run that is not killed, and its duration in seconds."""
    began = time.monotonic()
    codes = end(processes.start(folder, count), LIMIT)
    if any(codes):
        raise RuntimeError(f"the undisturbed run in {folder} ended with {codes}")
    return tiny.outcome(folder), time.monotonic() - began


def campaign(
    processes: Processes, folder: str, count: int, seconds: float, seed: int, grace: float = 60.0
) -> dict[str, Any]:
    """Kills one run after random times, and restarts it until it finishes.

    Args:
      folder: A new folder.
      count: Number of processes.
      seconds: Duration of an undisturbed run; each kill happens within this time.
      seed: Determines the moments and signals.
      grace: Seconds that a run has to save and end after a signal.
    """
    draw = random.Random(seed)
    kills: list[list[Any]] = []
    strange: list[str] = []
    while True:
        started = processes.start(folder, count)
        # Killed runs finish after about three starts. After eight kills a run is no longer killed.
        moment = draw.uniform(0, seconds) if len(kills) < 8 else LIMIT
        deadline = time.monotonic() + moment
        while time.monotonic() < deadline and any(p.is_alive() for p in started):
            time.sleep(0.002)
        if all(not p.is_alive() for p in started):
            codes = end(started, 0)
            if any(codes):
                strange.append(f"ended by itself with {codes}")
                if len(strange) > 3:
                    break
                continue
            break
        number = draw.choice(SIGNALS)
        victim = draw.choice(started)
        if victim.is_alive():
            os.kill(victim.pid, number)
        codes = end(started, grace)
        kills.append([signal.Signals(number).name, round(moment, 2), codes])
        if number == signal.SIGTERM and not set(codes) & {STOPPED, 0, -signal.SIGTERM, 143}:
            strange.append(f"SIGTERM after {moment:.2f} s: {codes}")
    return {"kills": kills, "strange": strange}
