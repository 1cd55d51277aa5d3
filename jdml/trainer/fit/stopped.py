"""Keeps a script from exiting successfully after a signal has interrupted its ``fit``.

On Ctrl-C or SIGTERM, ``fit`` saves a checkpoint and returns normally. A script *acknowledges* the
stop by reading ``result.finished``, and then controls its own exit status. Any other script exits
with the status ``STOPPED``, so that a scheduler restarts it.
"""

import atexit
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax

from jdml.runtime.exit_on_failure import is_interactive, set_exit_status
from jdml.runtime.stopped_runs import StoppedRun, acknowledge, unacknowledged
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.train import STOPPED, RunResult
from jdml.train.running.result import LazyResult, get_stored_fields


def watch_result(stop: StoppedRun, result: RunResult) -> RunResult:
    """Wraps the result so that the process exits with ``STOPPED`` unless it is acknowledged."""
    unacknowledged[stop.folder] = stop  # `acknowledge` removes it from this process-wide dict.
    atexit.unregister(_set_exit_status)  # Several stopped runs share one handler.
    atexit.register(_set_exit_status, verbose=jax.process_index() == 0)
    watched = StoppedResult(**get_stored_fields(result))
    watched.folder = stop.folder
    return watched


@jax.tree_util.register_pytree_with_keys_class
class StoppedResult(LazyResult):
    """A ``RunResult`` that acknowledges the stop when ``finished`` is read or it is unpacked."""

    folder: Path | None = None

    @property
    def finished(self) -> bool:
        acknowledge(self.folder)
        return self[self._fields.index("finished")] is True

    def __iter__(self) -> Iterator[Any]:
        acknowledge(self.folder)
        return super().__iter__()


def exit_if_other_run_stopped(folder: Path, log: Callable[[str], None]) -> None:
    """Exits before a new run if any Trainer has an unacknowledged stop in another folder.

    The new run might save the other run's half-trained weights, and resume from them after the
    restart. After Ctrl-C in an interactive session, this only warns.
    """
    for stop in [x for x in unacknowledged.values() if x.folder != folder]:
        if stop.ends_script:
            log(f"{stop}, so the script ends before the run in {folder}")
            sys.exit(STOPPED)
        acknowledge(stop.folder)
        warn_once_per_job(
            f"fit: {stop}. If the run in {folder} begins with its weights, finish that run first, "
            "and then give this one a new folder.",
            WeightsWarning,
        )


def _set_exit_status(verbose: bool = True) -> None:
    # An uncaught exception has its own status.
    if not unacknowledged or hasattr(sys, "last_value") or is_interactive():
        return
    if verbose:
        folders = ", ".join(sorted(map(str, unacknowledged)))
        print(f"jdml: the run in {folders} is not finished; exit status {STOPPED}", file=sys.stderr)
    set_exit_status(STOPPED)
