"""Makes SIGTERM end a process of a distributed job, unless its loop checks for preemption.

JAX treats SIGTERM as a notice of preemption. It informs all processes, and determines a step at
which all of them can save, which a loop finds by calling
``multihost_utils.reached_preemption_sync_point`` after each step. JAX does so even if no loop makes
this call, and the process would then neither save nor end. This module keeps the previous effect of
the signal until a loop makes the first call.
"""

import ctypes
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from jax._src import distributed  # JAX has no public API for the preemption manager


@contextmanager
def notices_for_those_who_ask() -> Iterator[None]:
    """Wraps ``jax.distributed.initialize``, which installs its own handler for SIGTERM."""
    set_handler = _c_signal()
    before = None
    if set_handler is not None:  # C's signal() only returns the old handler when it sets a new one
        before = set_handler(signal.SIGTERM, None)
        set_handler(signal.SIGTERM, before)
    try:
        yield
    finally:
        manager = distributed.global_state.preemption_sync_manager
        if set_handler is not None:
            noticing = set_handler(signal.SIGTERM, before)
            signal.siginterrupt(signal.SIGTERM, True)  # as Python does for its own handlers
            if manager is not None:
                distributed.global_state.preemption_sync_manager = _Notices(
                    manager, set_handler, noticing, before
                )


def end_on_sigterm() -> None:
    """Restores the effect that SIGTERM had before the loop began to check for preemption."""
    manager = distributed.global_state.preemption_sync_manager
    if isinstance(manager, _Notices):
        manager.stop_listening()


class _Notices:
    """JAX's preemption manager, which receives the signal only after a loop has called it."""

    def __init__(self, manager: Any, set_handler: Any, noticing: Any, before: Any) -> None:
        self._manager = manager
        self._set_handler = set_handler
        self._noticing, self._before = noticing, before
        self._listening = False

    def reached_sync_point(self, step: int) -> bool:
        if not self._listening:
            self._listening = True
            self._set_handler(signal.SIGTERM, self._noticing)
        return bool(self._manager.reached_sync_point(step))

    def stop_listening(self) -> None:
        if self._listening:
            self._listening = False
            self._set_handler(signal.SIGTERM, self._before)
            signal.siginterrupt(signal.SIGTERM, True)

    def shutdown(self) -> None:
        self._manager.shutdown()


def _c_signal() -> Callable[..., Any] | None:
    """C's ``signal``, because Python's cannot return a handler that a C library has set."""
    if sys.platform == "win32":
        return None
    function = ctypes.CDLL(None).signal
    function.restype = ctypes.c_void_p
    function.argtypes = [ctypes.c_int, ctypes.c_void_p]
    return function
