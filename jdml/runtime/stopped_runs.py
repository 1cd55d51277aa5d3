"""Remembers the runs that a signal has stopped, so that no export passes for their result.

A script *acknowledges* a stop by reading ``result.finished``, or by continuing the run.
"""

import signal
import sys
from pathlib import Path
from typing import NamedTuple

from jdml.runtime.console import print_message
from jdml.runtime.exit_on_failure import is_interactive
from jdml.runtime.stopping import STOPPED


class StoppedRun(NamedTuple):
    """A run that a signal has stopped at ``step`` of ``num_steps``."""

    folder: Path
    step: int
    num_steps: int
    signal: int

    def __str__(self) -> str:
        return f"the run in {self.folder} was stopped at step {self.step} of {self.num_steps}"

    @property
    def ends_script(self) -> bool:
        """Whether the process should exit, as opposed to a session that Ctrl-C has interrupted."""
        return self.signal == signal.SIGTERM or not is_interactive()


unacknowledged: dict[Path, StoppedRun] = {}
"""Stopped runs by folder. This is global because the exit status belongs to the whole process."""


def acknowledge(folder: Path | None) -> None:
    """Marks the stopped run in this folder as handled, so it no longer affects the exit status."""
    if folder is not None:
        unacknowledged.pop(folder, None)


def exit_if_stopped(caller: str) -> None:
    """Exits with ``STOPPED`` instead of exporting a half-trained model.

    Raises:
      ValueError: after Ctrl-C in an interactive session, and only once.
    """
    for stop in list(unacknowledged.values()):
        if stop.ends_script:
            print_message(None, f"{stop}, so the script ends before {caller} writes anything")
            sys.exit(STOPPED)
        acknowledge(stop.folder)
        raise ValueError(
            f"{caller}: {stop}, so nothing was written. Finish the run, or repeat this call to "
            "write the model as it is."
        )
