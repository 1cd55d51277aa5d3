"""Stops a run on a signal, after the same step in every process, so that it can be saved.

jdml's loops handle the signals themselves, and find that step with a ``StopAgreement``.

A user's loop may call JAX's ``multihost_utils.reached_preemption_sync_point`` instead. JAX catches
SIGTERM even if no loop makes this call, and the process would then neither save nor end. This
module keeps the previous effect of the signal until a loop makes the first call.
"""

import contextlib
import ctypes
import itertools
import signal
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from typing import Any

import jax

from jdml._internals.processes import connection
from jdml.runtime.messages import all_gather
from jdml.runtime.stop_agreement import StopAgreement

STOPPED = 75
"""Exit status of a run that a signal stopped after it was saved; the same command resumes it.

It differs from 0, which would mean that the run is complete, and from the status of an error. In
C's ``sysexits.h`` this number means a temporary failure.
"""

_check_ids = itertools.count(1)  # JAX's preemption manager expects consecutive numbers


@contextlib.contextmanager
def stop_on_signals(processes: Collection[int] | None = None) -> Iterator[Callable[[], int]]:
    """Yields a function to call after every step, which returns the received signal, or 0.

    The signals are Ctrl-C and SIGTERM. A Ctrl-C after either ends the process immediately; a
    SIGTERM does not, because SLURM sends two when it preempts a job. If one of several processes
    gets a signal, the function returns SIGTERM in all of them after the same step. Later calls
    return it too. A call after the block also returns a signal that arrived after the last step.

    Args:
      processes: The ranks of the processes that run the loop; by default, all.
    """
    processes = processes or range(jax.process_count())
    received: list[int] = []
    agreement = StopAgreement(processes) if len(processes) > 1 else None
    is_open = True
    agreed = False

    def stop_signal() -> int:
        nonlocal agreed
        if is_open and _has_jax_notice():
            received.append(signal.SIGTERM)
        if agreement is None:
            return received[0] if received else 0
        if is_open:
            agreed = agreement.should_stop(bool(received))
        return signal.SIGTERM if agreed else 0

    with _recording_signals(received):
        try:
            yield stop_signal
            if len(processes) == jax.process_count() > 1:
                agreed = any(all_gather(bool(received), "the end of a loop"))
        finally:
            is_open = False
            if agreement is not None:
                agreement.close()
    # It is too late to tell the other processes, so this counts as a signal after the loop.
    if received and not stop_signal():
        signal.raise_signal(received[0])


def _has_jax_notice() -> bool:
    """Returns True, once, if JAX's handler has caught a SIGTERM, as it may before the loop."""
    manager = connection().preemption_sync_manager
    return manager is not None and manager.reached_sync_point(next(_check_ids))


@contextlib.contextmanager
def _recording_signals(received: list[int]) -> Iterator[None]:
    """Appends Ctrl-C and SIGTERM to ``received``, instead of calling their handlers."""
    on_ctrl_c = signal.getsignal(signal.SIGINT)

    def record(number: int, frame: Any) -> None:
        received.append(number)
        signal.signal(signal.SIGINT, on_ctrl_c)

    manager = connection().preemption_sync_manager
    with contextlib.ExitStack() as stack:
        if isinstance(manager, _Notices):
            stack.callback(manager.stop_listening)
        # In other threads, only JAX's handler can be installed.
        if threading.current_thread() is threading.main_thread():
            if isinstance(manager, _Notices):
                stack.enter_context(manager.paused())
            elif manager is not None and sys.platform != "win32":
                stack.callback(_set_sigterm, _get_sigterm())  # Python cannot restore JAX's handler
            for number in (signal.SIGINT, signal.SIGTERM):
                old_handler = signal.signal(number, record)
                stack.callback(signal.signal, number, old_handler)
        yield


@contextlib.contextmanager
def notices_for_those_who_ask() -> Iterator[None]:
    """Defers JAX's SIGTERM handler until a loop checks for preemption.

    Use this around ``jax.distributed.initialize``, which installs that handler.
    """
    if sys.platform == "win32":
        yield
        return
    old_handler = _get_sigterm()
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

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keeps calls in this block from installing JAX's handler, as the caller sets its own."""
        self._listening = True
        try:
            yield
        finally:
            self._listening = False

    def stop_listening(self) -> None:
        """Restores the effect that SIGTERM had before the loop began to check for preemption."""
        if self._listening:
            self._listening = False
            _set_sigterm(self._before)
            signal.siginterrupt(signal.SIGTERM, True)

    def shutdown(self) -> None:
        self._manager.shutdown()


def _get_sigterm() -> Any:
    """Returns the SIGTERM handler, which C's ``signal`` only does when it sets a new one."""
    handler = _set_sigterm(None)
    _set_sigterm(handler)
    return handler


def _set_sigterm(handler: Any) -> Any:
    """Sets the SIGTERM handler, and returns the previous one.

    This calls C's ``signal``, because Python's cannot return a handler that a C library has set.
    """
    function = ctypes.CDLL(None).signal
    function.restype, function.argtypes = ctypes.c_void_p, [ctypes.c_int, ctypes.c_void_p]
    return function(signal.SIGTERM, handler)
