"""Defers signal handlers, so that an exception such as KeyboardInterrupt cannot split an update.

The training loop uses this while it replaces its state, whose old buffers may already be donated.
"""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax

_NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGALRM", "SIGUSR1", "SIGUSR2", "SIGCHLD")
_SIGNALS = [getattr(signal, name) for name in _NAMES if hasattr(signal, name)]


@contextlib.contextmanager
def deferring_signals(unless: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Calls Python's handlers of signals, such as that of Ctrl-C, only after the block.

    Args:
      unless: Called when a signal arrives; if it returns True, the handler is called at once.
    """
    handlers = _python_handlers()
    held: list[tuple[int, Any]] = []
    is_open = True

    def hold(number: int, frame: Any) -> None:
        if is_open and not unless():
            held.append((number, frame))
        else:
            handlers[number](number, frame)

    try:
        for number in handlers:
            signal.signal(number, hold)
        yield
    finally:
        is_open = False
        for number, handler in handlers.items():
            if signal.getsignal(number) is hold:  # a handler may have installed another
                signal.signal(number, handler)
        for number, frame in held:
            if callable(present := signal.getsignal(number)):
                present(number, frame)


def _python_handlers() -> dict[int, Callable[[int, Any], Any]]:
    """The handlers that can raise an exception in this thread."""
    if threading.current_thread() is not threading.main_thread():
        return {}
    # With several processes JAX may have set a handler for SIGTERM that Python cannot put back.
    numbers = [x for x in _SIGNALS if x != signal.SIGTERM or not jax.distributed.is_initialized()]
    return {x: handler for x in numbers if callable(handler := signal.getsignal(x))}
