"""Runs requests to the coordinator in threads, so that the caller saves their round trips.

A write returns only when its confirmation has come back, and a read must reach the coordinator
before the value can leave it. With the read made in advance and the write in the background, a
value takes one trip from each of two processes to the other.
"""

import atexit
import concurrent.futures
import threading
from collections.abc import Callable
from typing import Any

from jdml.runtime.time_limits import DaemonThreads


class BackgroundRequests:
    """At most one early read and one unconfirmed write, both started by the main thread."""

    def __init__(self) -> None:
        self._threads, self._is_exiting = DaemonThreads(), threading.Event()
        self._key: str | None = None  # of the early read
        self._read: concurrent.futures.Future[bytes | None] | None = None
        self._write: concurrent.futures.Future[None] | None = None
        self._running: list[concurrent.futures.Future[Any]] = []
        atexit.register(self._finish)

    def start_reading(
        self, key: str, try_read: Callable[[], bytes | None], is_needed: Callable[[], bool]
    ) -> None:
        """Repeats ``try_read`` until it returns a value, unless this key is already being read.

        A request cannot be cancelled, so ``try_read`` must return None after a few seconds.
        """

        def read() -> bytes | None:
            value = None
            while value is None and is_needed() and not self._is_exiting.is_set():
                value = try_read()
            return value

        if key != self._key:
            self._key, self._read = key, self._submit(read)

    def is_reading(self, key: str) -> bool:
        """Returns whether :meth:`start_reading` was last called for this key."""
        return key == self._key

    def wait_for_read(self, seconds: float) -> bytes | None:
        """Returns the value of the early read, or None if it does not arrive in this time."""
        assert self._read is not None
        try:
            return self._read.result(seconds)
        except TimeoutError:
            return None

    def start_writing(self, write: Callable[[], None]) -> None:
        """Starts a write, after raising the error of the previous one if that has failed."""
        if self._write is not None:
            self._write.result()
        self._write = self._submit(write)

    def _submit[T](self, request: Callable[[], T]) -> concurrent.futures.Future[T]:
        future = self._threads.submit(request)
        self._running = [*(x for x in self._running if not x.done()), future]
        return future

    def _finish(self) -> None:
        """Waits for the requests, as a thread that still uses JAX would crash the exit."""
        self._is_exiting.set()
        concurrent.futures.wait(self._running, timeout=5.0)
