"""Stops a run on a signal, after the same step in every process, so that it can be saved."""

import contextlib
import itertools
import signal
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.experimental import multihost_utils

from jdml.runtime.preemption import end_on_sigterm

STOPPED = 75
"""Exit status of a run that a signal stopped after it was saved; the same command resumes it.

It differs from 0, which would mean that the run is complete, and from the status of an error. In
C's ``sysexits.h`` this number means a temporary failure.
"""

_questions = itertools.count(1)  # counts equally in every process


@contextlib.contextmanager
def stop_on_signals() -> Iterator[Callable[[], int]]:
    """Yields a function to call after every step, which returns the signal to stop, or 0.

    The signals are Ctrl-C and SIGTERM. A Ctrl-C after either ends the process immediately; a
    SIGTERM does not, because SLURM sends two when it preempts a job. If one of several processes
    gets a signal, the function returns it in all of them after the same step, within about a
    second. Later calls return it too.
    """
    several = jax.process_count() > 1
    received: list[int] = []
    before: dict[signal.Signals, Any] = {}
    agreed = False

    def handle(number: int, frame: Any) -> None:
        received.append(number)
        signal.signal(signal.SIGINT, before[signal.SIGINT])
        if several:
            signal.raise_signal(signal.SIGTERM)  # JAX forwards it to the other processes

    def told() -> int:
        nonlocal agreed
        if not several:
            return received[0] if received else 0
        with contextlib.suppress(RuntimeError):  # JAX's preemption service is disabled
            agreed = agreed or multihost_utils.reached_preemption_sync_point(next(_questions))
        return signal.SIGTERM if agreed else 0

    with contextlib.suppress(ValueError):  # raised outside the main thread
        for number in (signal.SIGINT,) if several else (signal.SIGINT, signal.SIGTERM):
            before[number] = signal.signal(number, handle)
    try:
        yield told
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        end_on_sigterm()
