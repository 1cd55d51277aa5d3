"""Time limits for requests that may never return, such as those to a bucket or to NFS.

Python cannot interrupt a blocked call, so a request runs in a daemon thread, which the caller
abandons at the limit. ``concurrent.futures`` has no such threads: it joins its own at exit.
"""

import concurrent.futures
import queue
import threading
import time
from collections.abc import Callable
from typing import Any

SLOWEST = 10_000
"""The minimum bandwidth, in bytes per second, that is assumed until transfers are measured."""
MARGIN = 8
"""Allowed slowdown relative to the previous transfer, which may have had the link to itself."""
LARGE = 1 << 16
"""Minimum size in bytes for measuring bandwidth; smaller transfers are dominated by latency."""
ABANDONED = 64
"""Maximum number of hanging requests; at this number, new requests fail immediately."""

_IDLE_SECONDS = 10.0
_running = threading.local()


def seconds_left() -> float | None:
    """Inside a request, the time until its caller gives up; None without a limit.

    Raises:
      TimeoutError: the caller has given up, so the request should have no further effect.
    """
    deadline: float | None = getattr(_running, "deadline", None)
    if deadline is None:
        return None
    if (left := deadline - time.monotonic()) <= 0:
        raise TimeoutError("the request was abandoned")
    return left


class DaemonThreads:
    """An unbounded pool of daemon threads. Idle threads are reused, and exit after a while."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)  # idle threads minus queued calls

    def submit[T](self, function: Callable[[], T]) -> concurrent.futures.Future[T]:
        """Starts ``function`` in a thread immediately, and returns its future."""
        future: concurrent.futures.Future[T] = concurrent.futures.Future()

        def call() -> None:
            try:
                result = function()
            except BaseException as error:
                self._idle.release()
                future.set_exception(error)
            else:
                self._idle.release()  # before the result, so the next call can reuse this thread
                future.set_result(result)

        if not self._idle.acquire(blocking=False):
            threading.Thread(target=self._serve, name="jdml-request", daemon=True).start()
        self._calls.put(call)
        return future

    def _serve(self) -> None:
        while True:
            try:
                self._calls.get(timeout=_IDLE_SECONDS)()
            except queue.Empty:
                if self._idle.acquire(blocking=False):  # fails if a call has reserved this thread
                    return


class TimeLimits:
    """Runs the requests to one server, each with a limit that suits its size and the link.

    The limit is a fixed time plus the time for the bytes at the measured speed. It doubles when
    the same request is repeated after a time-out, so that a wrong size or speed only delays it.
    """

    def __init__(self) -> None:
        self.threads = DaemonThreads()
        self._lock = threading.Lock()
        self._seconds_per_byte: dict[str, float] = {}  # by action: links are often asymmetric
        # By (action, name), the limit that the last attempt exceeded, until an attempt ends in
        # time.
        self._exceeded: dict[tuple[str, str], float] = {}
        # The requests that timed out, and whose threads may still be blocked.
        self._abandoned: list[concurrent.futures.Future[Any]] = []

    def limit(self, action: str, name: str, size: int, timeout: float) -> float:
        """Returns the time limit in seconds that :meth:`run` would apply to this request."""
        base_limit = timeout + size * self._seconds_per_byte.get(action, 1 / SLOWEST)
        # Cap the doubling. Otherwise a long outage could delay the next request by as long as the
        # outage itself lasted.
        return min(
            max(base_limit, 2 * self._exceeded.get((action, name), 0.0)), 4 * base_limit + 600
        )

    def run[T](
        self, request: Callable[[], T], action: str, name: str, size: int, timeout: float
    ) -> T:
        """Runs a request within its time limit, and returns its result or raises its error.

        Args:
          request: The function to run; it may call :func:`seconds_left`. If it returns bytes, their
            length is used to measure the bandwidth.
          action: The kind of request, such as ``"reading"``; each kind has a separate bandwidth.
          name: The file or object that the request accesses.
          size: The expected number of bytes to transfer.
          timeout: The limit in seconds for a request that transfers no data.

        Raises:
          TimeoutError: the request did not finish in time, and may still take effect.
        """
        with self._lock:
            self._abandoned = [future for future in self._abandoned if not future.done()]
            if len(self._abandoned) >= ABANDONED:
                raise TimeoutError(f"{name}: {len(self._abandoned)} earlier requests still hang")
        limit, began = self.limit(action, name, size, timeout), time.monotonic()

        def limited() -> T:
            _running.deadline = began + limit
            try:
                return request()
            finally:
                _running.deadline = None

        future = self.threads.submit(limited)
        concurrent.futures.wait([future], min(limit, threading.TIMEOUT_MAX))
        seconds = time.monotonic() - began
        # A request that heeds seconds_left() fails at the limit, with an error of its own.
        if not future.done() or (seconds >= limit and future.exception()):
            with self._lock:
                self._abandoned.append(future)
                self._exceeded[action, name] = limit
                if size >= LARGE:  # the link may have become slower
                    self._seconds_per_byte.pop(action, None)
            raise TimeoutError(f"{name}: {action} has not ended after {limit:.1f} s")
        self._exceeded.pop((action, name), None)
        result = future.result()
        if isinstance(result, bytes) and len(result) >= LARGE:
            # Tighten the limit gradually, because a buffer or a burst can make one transfer look
            # fast.
            before = self._seconds_per_byte.get(action, 1 / SLOWEST)
            self._seconds_per_byte[action] = max(MARGIN * seconds / len(result), before / 4)
        return result
