"""Gives a failed process its exit status, and lets it exit at once, so that the others notice.

When a process ends, JAX waits for all others to end too (300 s by default). After an uncaught
exception this is a deadlock: the others wait for this process in a collective, while it still sends
heartbeats and waits for them. A failed process therefore skips this wait, except for two seconds.
In this time, processes that fail for the same reason can print their errors, because JAX aborts
them when process 0 has ended.
"""

import atexit
import contextlib
import ctypes
import logging
import os
import signal
import sys
from collections.abc import Callable
from types import TracebackType

from jdml.runtime.switches import wants_traceback

DIVERGED = 76
"""Exit status of a run whose loss was not finite; starting it again would give the same result."""

_codes: list[int] = []  # exit codes of the failures of this process


class JobError(ValueError):
    """An error that a comparison of the processes has found, so its traceback explains nothing.

    If nothing catches it, the process prints the message alone and exits with ``exit_status``.
    """

    exit_status = 1


class DisagreementError(JobError):
    """The processes were started with different options, which a restart would not fix."""

    exit_status = 2


def note_failure(code: int) -> None:
    """Makes this process exit with ``code``, without waiting for others, when it ends."""
    if code:
        _codes.append(code)


def has_failed() -> bool:
    """Whether this process will exit because of a failure."""
    return bool(_codes)


def leave_at_once_on_failure(farewell: Callable[[], object]) -> None:
    """Makes the process exit without waiting after an uncaught exception; call it once.

    Args:
      farewell: called just before a failed process exits; its exceptions are ignored.
    """
    previous_hook = sys.excepthook

    def hook(
        kind: type[BaseException], error: BaseException, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, JobError) and not wants_traceback():
            print(error, *getattr(error, "__notes__", ()), file=sys.stderr)
        else:
            previous_hook(kind, error, traceback)
        if isinstance(error, JobError):
            note_failure(error.exit_status)
        elif _has_diverged(error):
            note_failure(DIVERGED)
        else:
            note_failure(128 + signal.SIGINT if issubclass(kind, KeyboardInterrupt) else 1)

    sys.excepthook = hook
    # Exit functions run in reverse order of registration. Those of loggers and checkpointers that
    # were created later still run; JAX's own, registered at import, does not.
    atexit.register(_leave, farewell)


def _leave(farewell: Callable[[], object]) -> None:
    if _codes:
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError):  # its disk may be full
                stream.flush()
        with contextlib.suppress(Exception):
            farewell()
        os._exit(_codes[0])


def is_interactive() -> bool:
    """Checks whether this process is a REPL or a notebook, where the exit status is irrelevant."""
    return hasattr(sys, "ps1")  # IPython and notebooks set it too


def set_exit_status(status: int) -> None:
    """Replaces the status with which this process ends; for an exit handler."""
    # Python's exit handlers cannot change the status, and os._exit would skip the remaining ones
    # and lose what open files have buffered. C's handlers run after Python has ended in order.
    if sys.platform != "win32":
        libc = ctypes.CDLL(None)
        # Register `_exit(status)` as a C exit handler.
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(status), None)


def _has_diverged(error: BaseException | None) -> bool:
    return getattr(error, "exit_status", None) == DIVERGED


@atexit.register
def _report_divergence() -> None:
    """Sets the exit status ``DIVERGED`` after an uncaught divergence, with any ``excepthook``."""
    if _has_diverged(getattr(sys, "last_value", None)) and not is_interactive():
        # pytest stores errors there too, but they have not reached the outermost frame.
        traceback = getattr(sys, "last_traceback", None)
        if traceback is not None and traceback.tb_frame.f_back is None:
            set_exit_status(DIVERGED)
