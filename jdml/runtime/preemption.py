"""Implements a ``Checkpointer``'s checks for SIGTERM with the ``StopListener`` of ``fit``.

A process has one SIGTERM handler, so its checkpointers (the *callers*) share one listener. It lives
from the first check of any caller until all of them have been released.
"""

import atexit
import itertools
import logging
import signal
import sys
import time
from collections.abc import Iterable, Iterator

import jax

from jdml.runtime.messages import all_gather, describe_error
from jdml.runtime.stopping import StopListener, can_catch_sigterm
from jdml.runtime.switches import is_switched_on
from jdml.runtime.vote import vote

SIGNAL_DELAY = 1.0
"""Seconds by which a scheduler's SIGTERM may reach a loader's workers before their parent."""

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
        if (listener := self._listen(caller, "reached_preemption")) is None:
            return False
        # Callers that ask about the same step share a check, so that all of them save that step.
        if not self._answered or caller in self._answered or step != self._step:
            self._is_reached = bool(listener.check())
            self._step = step
            self._answered.clear()
        self._answered.add(caller)
        return self._is_reached

    def read_until_reached[T](self, caller: object, batches: Iterable[T]) -> Iterator[T]:
        """Yields the batches until the processes agree to stop, or a signal has killed a loader."""
        if (listener := self._listen(caller, "until_preemption")) is None:
            yield from batches
            return
        # A loader with persistent workers can fail in iter() too, so the first read calls that.
        iterator = itertools.chain(batches)
        while not listener.check():
            next_batch: list[T] = []
            error = None
            try:
                next_batch += itertools.islice(iterator, 1)
            except Exception as caught:
                error = caught
            # A process with a batch would otherwise wait in the step for one without.
            if _has_any_failed(error is not None):
                _raise_unless_signaled(listener, error)
                break
            if not next_batch:
                return
            yield next_batch.pop()
        self._answered.clear()  # An earlier answer for this step is outdated.

    def _listen(self, caller: object, method: str) -> StopListener | None:
        """Returns the listener, which the first caller starts; None in a thread without signals."""
        if self._listener is None:
            if not can_catch_sigterm():
                if not is_switched_on("JDML_HANDLE_SIGNALS"):
                    return None
                raise RuntimeError(
                    f"{method}: only the main thread can install a handler, so SIGTERM would end "
                    "this loop without saving. Call reached_preemption there before you start this "
                    "thread, or set JDML_HANDLE_SIGNALS=0 to run without a handler."
                )
            self._listener = StopListener(signals=[signal.SIGTERM], notice=_NOTICE)
            self._is_reached = False
            atexit.register(self._close)  # it runs before JAX disconnects
        self._callers.add(caller)
        return self._listener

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
            _log.warning(
                "SIGTERM is not passed on, because an exception has ended the loop. If the signal "
                "has killed a loader's workers, loop over saver.until_preemption(loader)."
            )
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


def _has_any_failed(has_failed: bool) -> bool:
    if jax.process_count() == 1:
        return has_failed
    is_unanimous = vote(has_failed, "the next batch of until_preemption", is_urgent=True)()
    return has_failed or not is_unanimous


def _raise_unless_signaled(listener: StopListener, error: Exception | None) -> None:
    """Raises a loader's error in all processes, unless one of them has received the signal."""
    deadline = time.monotonic() + SIGNAL_DELAY
    while error is not None and not listener.received and time.monotonic() < deadline:
        time.sleep(0.01)
    descriptions = all_gather(error and describe_error(error), "a loader's error")
    listener.share_late_signals()
    if listener.check():
        if error is not None:
            _log.warning("The loader has failed after SIGTERM: %s", describe_error(error))
        return
    if error is not None:
        raise error
    rank = next(rank for rank, description in enumerate(descriptions) if description)
    raise ValueError(f"Process {rank}: {descriptions[rank]}")
