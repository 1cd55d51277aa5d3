"""Stops a run on a signal, after the same step in every process, so that it can be saved.

JAX treats SIGTERM as a notice of preemption. It informs all processes, and determines a step at
which all of them can save, which a loop finds by calling
``multihost_utils.reached_preemption_sync_point`` after each step. JAX does so even if no loop makes
this call, and the process would then neither save nor end. This module keeps the previous effect of
the signal until a loop makes the first call.
"""

import contextlib
import ctypes
import itertools
import signal
import sys
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.experimental import multihost_utils

from jdml._internals.processes import connection
from jdml.runtime.messages import all_gather

STOPPED = 75
"""Exit status of a run that a signal stopped after it was saved; the same command resumes it.

It differs from 0, which would mean that the run is complete, and from the status of an error. In
C's ``sysexits.h`` this number means a temporary failure.
"""

_check_ids = itertools.count(1)  # numbers the preemption checks, identically in every process


@contextlib.contextmanager
def stop_on_signals() -> Iterator[Callable[[], int]]:
    """Yields a function to call after every step, which returns the received signal, or 0.

    The signals are Ctrl-C and SIGTERM. A Ctrl-C after either ends the process immediately; a
    SIGTERM does not, because SLURM sends two when it preempts a job. If one of several processes
    gets a signal, the function returns SIGTERM in all of them after the same step, within about a
    second. Later calls return it too.
    """
    is_multiprocess = jax.process_count() > 1
    received: list[int] = []
    old_handlers: dict[signal.Signals, Any] = {}
    agreed = False

    def handle(number: int, frame: Any) -> None:
        received.append(number)
        signal.signal(signal.SIGINT, old_handlers[signal.SIGINT])
        if is_multiprocess:
            signal.raise_signal(signal.SIGTERM)  # JAX forwards it to the other processes

    def stop_signal() -> int:
        nonlocal agreed
        if not is_multiprocess:
            return received[0] if received else 0
        with contextlib.suppress(RuntimeError):  # JAX's preemption service is disabled
            agreed = agreed or multihost_utils.reached_preemption_sync_point(next(_check_ids))
        return signal.SIGTERM if agreed else 0

    with contextlib.suppress(ValueError):  # raised outside the main thread
        # With several processes, SIGTERM is left to JAX's handler.
        for number in (signal.SIGINT,) if is_multiprocess else (signal.SIGINT, signal.SIGTERM):
            old_handlers[number] = signal.signal(number, handle)
    try:
        yield stop_signal
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler)
        if is_multiprocess and isinstance(
            manager := connection().preemption_sync_manager, _Notices
        ):
            manager.stop_listening()


def align_stop_checks() -> None:
    """Realigns the count of preemption checks after processes left a loop at different steps.

    A later loop can then again stop at the same step in all processes.
    """
    global _check_ids
    _check_ids = itertools.count(max(all_gather(next(_check_ids), "the end of a loop")))


@contextlib.contextmanager
def notices_for_those_who_ask() -> Iterator[None]:
    """Defers JAX's SIGTERM handler until a loop checks for preemption.

    Use this around ``jax.distributed.initialize``, which installs that handler.
    """
    if sys.platform == "win32":
        yield
        return
    old_handler = _set_sigterm(
        None
    )  # C's signal() only returns the old handler when it sets a new one
    _set_sigterm(old_handler)
    try:
        yield
    finally:
        jax_handler = _set_sigterm(old_handler)
        state = connection()
        signal.siginterrupt(signal.SIGTERM, True)  # as Python does for its own handlers
        if (manager := state.preemption_sync_manager) is not None:
            state.preemption_sync_manager = _Notices(manager, jax_handler, old_handler)


class _Notices:
    """A proxy for JAX's preemption manager that installs JAX's SIGTERM handler on first use.

    Args:
      manager: JAX's preemption sync manager.
      noticing: JAX's SIGTERM handler, as a C function pointer.
      before: The handler that was installed before JAX's.
    """

    def __init__(self, manager: Any, noticing: Any, before: Any) -> None:
        self._manager, self._noticing, self._before = manager, noticing, before
        self._listening = False

    def reached_sync_point(self, step: int) -> bool:
        if not self._listening:
            self._listening = True
            _set_sigterm(self._noticing)
        return bool(self._manager.reached_sync_point(step))

    def stop_listening(self) -> None:
        """Restores the effect that SIGTERM had before the loop began to check for preemption."""
        if self._listening:
            self._listening = False
            _set_sigterm(self._before)
            signal.siginterrupt(signal.SIGTERM, True)

    def shutdown(self) -> None:
        self._manager.shutdown()


def _set_sigterm(handler: Any) -> Any:
    """Sets the SIGTERM handler, and returns the previous one.

    This calls C's ``signal``, because Python's cannot return a handler that a C library has set.
    """
    function = ctypes.CDLL(None).signal
    function.restype, function.argtypes = ctypes.c_void_p, [ctypes.c_int, ctypes.c_void_p]
    return function(signal.SIGTERM, handler)
