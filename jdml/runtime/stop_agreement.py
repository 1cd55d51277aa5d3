"""Lets processes agree on a step at which to stop, without communicating in the steps before.

A loop makes a *check* after each step, which only increments a counter. In each process, a thread
waits for a request in the coordinator's key-value store. It then blocks further checks, and
proposes the number of the next one. All stop at the highest proposal, which no process has passed.

JAX's preemption manager has the same protocol, but runs it only once per job.
"""

import collections
import concurrent.futures
import sys
import threading
from collections.abc import Collection

import jax

from jdml.runtime.messages import LONGEST_WAIT, coordinator, receive
from jdml.runtime.time_limits import DaemonThreads

_NEVER = sys.maxsize
_CLOSING_SECONDS = 5.0  # after an error, another process may never answer

_num_loops: collections.Counter[tuple[int, ...]] = collections.Counter()  # by their processes


class StopAgreement:
    """The agreement of one loop. Each of the ``processes`` must create it, and close it."""

    def __init__(self, processes: Collection[int]) -> None:
        self._processes = tuple(sorted(processes))
        _num_loops[self._processes] += 1
        self._folder = f"jdml/stops/{hash(self._processes)}/{_num_loops[self._processes]}"
        self._lock = threading.Lock()
        self._next_check = 0
        self._last_check = _NEVER
        self._threads = DaemonThreads()
        self._answer = self._threads.submit(self._answer_request)

    def should_stop(self, wants_to_stop: bool) -> bool:
        """Makes a check. It returns True from the same call on in all processes."""
        if wants_to_stop:
            self._request()
        with self._lock:
            self._next_check += 1
            return self._next_check > self._last_check

    def close(self) -> None:
        """Ends the threads, which would crash the exit. Only a request can end their wait."""
        self._next_check = _NEVER  # so that this request stops no process
        concurrent.futures.wait([self._threads.submit(self._request)], _CLOSING_SECONDS)

    def _request(self) -> None:
        if not self._answer.done():
            self._send("request", 1)
        self._answer.result()

    def _answer_request(self) -> None:
        self._receive("request")
        with self._lock:
            self._send(f"proposals/{jax.process_index()}", self._next_check)
            if jax.process_index() == self._processes[0]:
                proposals = [self._receive(f"proposals/{rank}") for rank in self._processes]
                coordinator().key_value_delete(f"{self._folder}/proposals/")
                self._send("result", max(proposals))
            self._last_check = self._receive("result")

    def _send(self, name: str, value: int) -> None:
        coordinator().key_value_set(f"{self._folder}/{name}", str(value), allow_overwrite=True)

    def _receive(self, name: str) -> int:
        value = None
        while value is None:
            value = receive(coordinator(), f"{self._folder}/{name}", LONGEST_WAIT)
        return int(value)
