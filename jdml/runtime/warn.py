"""Warnings that point to the user's line, and that a job of several processes shows once."""

import logging
import sys
import threading
import warnings
from types import FrameType

import jax

from jdml._internals.processes import has_opened_devices
from jdml.runtime.printable import printable
from jdml.runtime.warning_categories import JdmlWarning

_LIBRARIES = {"jdml", "jax", "jaxlib", "flax", "optax", "equinox", *sys.stdlib_module_names}
"""Packages whose frames may lie between the user's call and a warning."""


def warn(message: str, category: type[JdmlWarning]) -> None:
    """Warns at the user's line, however deep in a trace the cause was found."""
    # A step may be traced in a second thread, while the user's call waits in the main one.
    main = sys._current_frames().get(threading.main_thread().ident or 0)
    frame = _user_frame(sys._getframe()) or _user_frame(main) or sys._getframe(1)
    names = frame.f_globals
    warnings.warn_explicit(
        printable(message),
        category,
        frame.f_code.co_filename,
        frame.f_lineno,
        names.get("__name__", "<string>"),
        names.setdefault("__warningregistry__", {}),
    )


def warn_once_per_job(message: str, category: type[JdmlWarning]) -> None:
    """Like :func:`warn`, for a cause that every process finds: only process 0 warns."""
    if _is_first_process():
        warn(message, category)


def log_once_per_job(log: logging.Logger, message: str, *arguments: object) -> None:
    """Logs a warning whose cause every process finds, in process 0 alone."""
    if _is_first_process():
        log.warning(message, *arguments, stacklevel=2)


def _is_first_process() -> bool:
    """Checks whether this is process 0; assumes so if JAX's backends are not initialized yet."""
    return not has_opened_devices() or jax.process_index() == 0


def _user_frame(frame: FrameType | None) -> FrameType | None:
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    return frame
