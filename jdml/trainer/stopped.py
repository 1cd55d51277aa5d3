"""Keeps a script from counting as finished after a signal has stopped its ``fit``.

A script that reads ``result.finished`` decides by itself how it ends. Any other ends with the
status ``STOPPED``, after which a scheduler starts it again.
"""

import atexit
import ctypes
import dataclasses
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jdml.train import STOPPED, RunResult

_unnoticed: set[Path] = set()  # folders of runs; an exit status belongs to the whole process


@dataclasses.dataclass(frozen=True)
class Stop:
    """A run that a signal has stopped at ``step`` of ``num_steps``."""

    folder: Path
    step: int
    num_steps: int
    signal: int

    def __str__(self) -> str:
        return f"the run in {self.folder} was stopped at step {self.step} of {self.num_steps}"

    @property
    def is_unnoticed(self) -> bool:
        """Whether the script has neither read ``finished`` nor continued the run."""
        return self.folder in _unnoticed

    def watching(self, result: RunResult) -> RunResult:
        """The same result; until its ``finished`` is read, the process ends with ``STOPPED``."""
        _unnoticed.add(self.folder)
        atexit.unregister(_set_exit_status)
        atexit.register(_set_exit_status)
        watched = StoppedResult(*result)
        watched.folder = self.folder
        return watched


class StoppedResult(RunResult):
    """Notes when the script reads ``finished``, by its name or by unpacking the result."""

    folder: Path | None = None

    @property
    def finished(self) -> bool:
        notice(self.folder)
        return self[self._fields.index("finished")] is True

    def __iter__(self) -> Iterator[Any]:
        notice(self.folder)
        return super().__iter__()


def notice(folder: Path | None) -> None:
    """Leaves it to the script what becomes of a stopped run in this folder."""
    _unnoticed.difference_update({folder})


def _set_exit_status() -> None:
    # An uncaught exception has its own status, and a prompt or a notebook is no job.
    if not _unnoticed or hasattr(sys, "last_value") or hasattr(sys, "ps1"):
        return
    folders = ", ".join(sorted(map(str, _unnoticed)))
    print(f"jdml: the run in {folders} is not finished; exit status {STOPPED}", file=sys.stderr)
    # Python's exit handlers cannot change the status, and os._exit would skip the remaining ones
    # and lose what open files have buffered. C's handlers run after Python has ended in order.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(STOPPED), None)
