"""Implements ``Checkpointer.reached_preemption`` with the ``StopListener`` that ``fit`` uses.

A process has one SIGTERM handler, so its checkpointers (the *callers*) share one listener. It lives
from the first check of any caller until all of them have been released.
"""

import atexit
import logging
import signal
import sys

from jdml.runtime.stopping import StopListener, can_catch_sigterm
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import NoEffectWarning

_log = logging.getLogger(__name__)
_NOTICE = "jdml: got SIGTERM; waiting for the loop's reached_preemption() or Checkpointer.close()\n"


class PreemptionChecks:
    """The checks of a process. All processes must make the same calls in the same order."""

    def __init__(self) -> None:
        self._listener: StopListener | None = None
        self._callers: set[object] = set()
        # The step of the latest check, its result, and the callers that have received it.
        self._step: int | None = None
        self._is_reached = False
        self._answered: set[object] = set()

    def is_reached(self, caller: object, step: int | None) -> bool:
        """Checks whether to stop after this step, which is None if only the devices know it."""
        if self._listener is None:
            if not can_catch_sigterm():
                warn(
                    "reached_preemption: only the main thread can install a handler, so SIGTERM "
                    "will not stop this loop. Call it once there before you start this thread.",
                    NoEffectWarning,
                )
                return False
            self._listener = StopListener(signals=[signal.SIGTERM], notice=_NOTICE)
            atexit.register(self._close)  # it runs before JAX disconnects
        self._callers.add(caller)
        # Callers that ask about the same step share a check, so that all of them save that step.
        if not self._answered or caller in self._answered or step != self._step:
            self._is_reached = bool(self._listener.check())
            self._step = step
            self._answered.clear()
        self._answered.add(caller)
        return self._is_reached

    def release(self, caller: object) -> None:
        """After the last caller, restores the handler, and passes it a signal that no check saw."""
        self._callers.discard(caller)
        listener = self._listener
        if listener is None or self._callers:
            return
        # After an error the other processes may never get here, and a signal would hide the error.
        has_failed = sys.exception() is not None
        try:
            if not self._is_reached and not has_failed:
                listener.share_late_signals()
        finally:
            self._close()
        if self._is_reached or not (listener.received or listener.check()):
            return
        if has_failed:
            _log.warning("SIGTERM is not passed on, because an exception has ended the loop")
            return
        _log.warning("SIGTERM came too late for reached_preemption(), and takes effect now")
        print(end="", flush=True)  # the default handler would lose buffered output
        signal.raise_signal(signal.SIGTERM)

    def _close(self) -> None:
        """Restores the handler, and ends the listener's threads."""
        atexit.unregister(self._close)
        listener, self._listener = self._listener, None
        self._answered.clear()
        if listener is not None:
            listener.close()
