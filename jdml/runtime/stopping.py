"""Stops a run on a signal, after the same step in every process, so that it can be saved.

jdml's loops and ``Checkpointer.reached_preemption`` handle the signals with a ``StopListener``,
which finds that step with a ``StopAgreement``.

A user's loop may call JAX's ``multihost_utils.reached_preemption_sync_point`` instead. JAX catches
SIGTERM even if no loop makes this call, and the process would then neither save nor end. This
module keeps the previous effect of the signal until a loop makes the first call.
"""

import contextlib
import ctypes
import itertools
import os
import signal
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from typing import Any

import jax

from jdml._internals.processes import connection
from jdml.runtime.messages import all_gather
from jdml.runtime.stop_agreement import StopAgreement
from jdml.runtime.switches import is_switched_on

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
    With ``JDML_HANDLE_SIGNALS=0``, the program's own handlers stay in place.

    Args:
      processes: The ranks of the processes that run the loop; by default, all.
    """
    # Without signals, this process still takes part in the agreement, which the others wait for.
    signals = (signal.SIGINT, signal.SIGTERM) if is_switched_on("JDML_HANDLE_SIGNALS") else ()
    with contextlib.closing(StopListener(processes, signals=signals)) as listener:
        yield listener.check
        listener.share_late_signals()
    # It is too late to tell the other processes, so this counts as a signal after the loop.
    if listener.received and not listener.check():
        signal.raise_signal(listener.received[0])


class StopListener:
    """Records signals until it is closed, and agrees with the other processes on when to stop.

    Args:
      processes: The ranks of the processes that run the loop; by default, all.
      signals: The signals whose handlers are replaced.
      notice: A text for standard error, written when a signal arrives.

    Attributes:
      received: The signals that this process has received.
    """

    def __init__(
        self,
        processes: Collection[int] | None = None,
        *,
        signals: Collection[int],
        notice: str = "",
    ) -> None:
        self.received: list[int] = []
        self._processes = processes or range(jax.process_count())
        self._is_open = True
        self._has_agreed = False
        self._cleanup = contextlib.ExitStack()
        self._cleanup.enter_context(_recording_signals(self.received, signals, notice))
        self._agreement = None
        if len(self._processes) > 1:
            self._agreement = StopAgreement(self._processes)
            self._cleanup.callback(self._agreement.close)

    def check(self) -> int:
        """Returns the signal for which all processes stop after this step, or 0."""
        if self._is_open and _has_jax_notice():
            self.received.append(signal.SIGTERM)
        if self._agreement is None:
            return self.received[0] if self.received else 0
        if self._is_open:
            self._has_agreed |= self._agreement.should_stop(bool(self.received))
        return signal.SIGTERM if self._has_agreed else 0

    def share_late_signals(self) -> None:
        """Waits for all processes, so that the next check reports a signal to any."""
        if len(self._processes) == jax.process_count() > 1:
            self._has_agreed = any(all_gather(bool(self.received), "the end of a loop"))

    def close(self) -> None:
        """Ends the agreement, and restores the handlers."""
        self._is_open = False
        self._cleanup.close()


def can_catch_sigterm() -> bool:
    """Checks whether a ``StopListener`` that this thread creates would notice SIGTERM."""
    return _is_main_thread() or connection().preemption_sync_manager is not None


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _has_jax_notice() -> bool:
    """Returns True, once, if JAX's handler has caught a SIGTERM, as it may before the loop."""
    manager = connection().preemption_sync_manager
    return manager is not None and manager.reached_sync_point(next(_check_ids))


@contextlib.contextmanager
def _recording_signals(
    received: list[int], signals: Collection[int], notice: str
) -> Iterator[None]:
    """Appends these signals to ``received``, instead of calling their handlers."""
    old_handlers = {number: signal.getsignal(number) or signal.SIG_DFL for number in signals}
    recording_process: int | None = os.getpid()

    def record(number: int, frame: Any) -> None:
        # The handler remains in forked children, and if another thread has ended the block.
        if os.getpid() != recording_process:
            signal.signal(number, old_handlers[number])
            signal.raise_signal(number)
            return
        if not received:
            stack.enter_context(_tolerating_dead_children())
        received.append(number)
        if signal.SIGINT in old_handlers:
            signal.signal(signal.SIGINT, old_handlers[signal.SIGINT])
        with contextlib.suppress(OSError):
            os.write(2, notice.encode())  # `print` fails if the signal has interrupted another

    def restore_handlers() -> None:
        nonlocal recording_process
        recording_process = None
        for number, handler in old_handlers.items():
            # A handler that the program has installed meanwhile stays.
            if _is_main_thread() and signal.getsignal(number) is record:
                signal.signal(number, handler)

    manager = connection().preemption_sync_manager
    with contextlib.ExitStack() as stack:
        if isinstance(manager, _Notices):
            stack.callback(manager.stop_listening)
        # In other threads, only JAX's handler can be installed. Without signals, it must not be.
        if _is_main_thread() or not signals:
            if isinstance(manager, _Notices):
                stack.enter_context(manager.paused())
            elif manager is not None and sys.platform != "win32":
                stack.callback(_set_sigterm, _get_sigterm())  # Python cannot restore JAX's handler
            stack.callback(restore_handlers)
            for number in signals:
                signal.signal(number, record)
        yield


@contextlib.contextmanager
def _tolerating_dead_children() -> Iterator[None]:
    """Keeps the handler of SIGCHLD from raising ``RuntimeError``.

    A stop signal may kill a loader's workers too. PyTorch's handler then raises at any line of the
    main thread, such as in the last step or save. The loader still fails when it is read.
    """
    handler = None if sys.platform == "win32" else signal.getsignal(signal.SIGCHLD)
    if not callable(handler):
        yield
        return

    def tolerate(number: int, frame: Any) -> None:
        with contextlib.suppress(RuntimeError):
            handler(number, frame)

    signal.signal(signal.SIGCHLD, tolerate)
    try:
        yield
    finally:
        if _is_main_thread() and signal.getsignal(signal.SIGCHLD) is tolerate:
            signal.signal(signal.SIGCHLD, handler)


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
        self._num_pauses = 0

    def reached_sync_point(self, step: int) -> bool:
        if not self._listening and not self._num_pauses:
            self._listening = True
            _set_sigterm(self._noticing)
        return bool(self._manager.reached_sync_point(step))

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keeps calls in this block from installing JAX's handler, as the caller sets its own."""
        self._listening = False
        self._num_pauses += 1
        try:
            yield
        finally:
            self._num_pauses -= 1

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
