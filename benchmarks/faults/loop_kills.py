"""Kills a custom loop of two processes in each of its phases, and compares the final export.

Compilation takes most of such a short run, so uniformly random moments would miss the other phases.
A moment is therefore a random number of the samples that the victim takes of its own phase.
"""

import os
import random
import signal
import time
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.faults import loop
from benchmarks.faults.kills import LIMIT, SIGNALS, Processes, end
from jdml.train import STOPPED

# The phase of each kill, and the share of its undisturbed duration in which the kill happens.
_SCHEDULE = (
    ("load", 0.5),
    ("save", 0.4),
    ("restore", 0.7),
    ("step", 1.0),
    ("save", 0.4),
    ("export", 0.9),
)
_ORDERLY_CODES = {0, STOPPED, -signal.SIGTERM, 128 + signal.SIGTERM}


class Reference(NamedTuple):
    """An undisturbed run's exported files, and each process's number of samples by phase."""

    files: dict[str, bytes]
    durations: list[Counter[str]]


class LoopRun:
    """A run of ``loop.py`` in a new folder, which can be started several times."""

    def __init__(self, processes: Processes, folder: Path, method: str) -> None:
        self._processes = processes
        self._folder = folder
        self._method = method
        self._samples = [folder / f"phases-{rank}.txt" for rank in range(2)]
        loop.write_source(folder)

    def run_undisturbed(self) -> Reference:
        """Runs to the end without a fault."""
        if any(codes := end(self._start(), LIMIT)):
            raise RuntimeError(f"the undisturbed loop ended with {codes}: {self._processes.log(0)}")
        return Reference(self._read_export(), [Counter(self._read_phases(x)) for x in range(2)])

    def run_with_kills(self, reference: Reference, seed: int, grace: float) -> dict[str, Any]:
        """Kills and restarts the run for each entry of the schedule, and then lets it finish."""
        draw = random.Random(f"{self._method} {seed}")
        kills = []
        strange = []
        for phase, share in _SCHEDULE:
            rank = draw.randrange(2)
            number = draw.choice(SIGNALS)
            moment = draw.uniform(0, share * reference.durations[rank][phase])
            started = self._start()
            if self._wait_for(started[rank], rank, phase, moment):
                os.kill(started[rank].pid, number)
                last_phase = self._read_phases(rank)[-1]
                codes = end(started, grace)
                kills.append([number.name, last_phase, codes])
                # If one process saves and stops, all must.
                is_orderly = codes[rank] in _ORDERLY_CODES and codes.count(STOPPED) != 1
                if number == signal.SIGTERM and not is_orderly:
                    strange.append(f"SIGTERM in {last_phase}: {codes}")
            elif any(codes := end(started, grace)):
                strange.append(f"ended by itself with {codes}: {self._processes.log(rank)[-500:]}")
            if not self._read_export().items() <= reference.files.items():
                strange.append(f"an exported file is wrong after a kill in {phase}")
        if any(codes := end(self._start(), LIMIT)):
            strange.append(f"the last start ended with {codes}")
        return {"same": self._read_export() == reference.files, "kills": kills, "strange": strange}

    def _start(self) -> list[Any]:
        for file in self._samples:
            file.write_text("")
        special = {rank: {"PHASES": str(file)} for rank, file in enumerate(self._samples)}
        return self._processes.start(str(self._folder), 2, special=special, METHOD=self._method)

    def _wait_for(self, process: Any, rank: int, phase: str, moment: float) -> bool:
        """Waits until a process has spent this many samples in a phase; False if it never does."""
        deadline = time.monotonic() + LIMIT
        while process.is_alive() and time.monotonic() < deadline:
            if self._samples[rank].read_text().count(phase) > moment:
                return True
            time.sleep(0.005)
        return False

    def _read_phases(self, rank: int) -> list[str]:
        return self._samples[rank].read_text().split()

    def _read_export(self) -> dict[str, bytes]:
        """Returns the exported files, without the hidden drafts that a kill leaves behind."""
        return {file.name: file.read_bytes() for file in self._folder.glob("export/[!.]*")}
