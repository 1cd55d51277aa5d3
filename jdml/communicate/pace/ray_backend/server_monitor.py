"""Monitors a parameter server's Ray actor: takes snapshots, and restores it after a failure."""

import contextlib
import dataclasses
import math
import os
import signal
import time
from collections.abc import Callable
from typing import Any

from jdml.communicate.pace.errors import NotRestored, Unreachable
from jdml.communicate.pace.ray_backend.server import START_SECONDS, RayServer
from jdml.communicate.pace.ray_backend.session import import_ray, is_ready

POLL_SECONDS = 0.1
"""Interval in seconds between two checks that the server answers."""


@dataclasses.dataclass
class ServerMonitor:
    """Monitors one server through regular calls of :meth:`poll`.

    A server that does not answer for ``frozen_after`` seconds is killed. Ray restarts a lost or
    killed server, and this class restores its last snapshot. Updates since the snapshot are lost,
    and all workers must register again.

    Pings and periodic snapshots do not block. The constructor and a restore wait for the server.

    Attributes:
      server: The client of the server.
      every: Interval in seconds between two snapshots, which stay in the shared memory of this
        process.
      frozen_after: Time in seconds without an answer after which a server counts as failed.
      record: Called with ``(what, who, why)`` for each event.
    """

    server: RayServer
    every: float
    frozen_after: float
    record: Callable[[str, str, str], None]

    def __post_init__(self) -> None:
        self._ray = import_ray()
        self.version = 0  # the server's answer to the last successful ping
        self.lost = False
        self.num_restored = 0
        # The latest snapshot, and the server's (node id, PID).
        self._state, self._place = self.server.snapshot(), self.server.place()
        now = time.monotonic()
        self._next_snapshot, self._next_ping = now + self.every, now
        self._asked = math.inf  # when the last ping was sent
        # The Ray references of the requests in flight, or None.
        self._ping: Any = None
        self._snapshot: Any = None

    @property
    def awaited(self) -> list[Any]:
        """Ray references of pending answers."""
        return [ref for ref in (self._ping, self._snapshot) if ref is not None]

    def poll(self) -> None:
        """Handles answers that have arrived, and sends the next requests when they are due."""
        if is_ready(self._ping):
            ping, self._ping = self._ping, None
            self._take_answer(ping)
        elif self._ping is not None and time.monotonic() - self._asked > self._patience:
            self._lose(f"it has not answered for {self._patience:g} s, and was killed")
            self._ping = None
            self._kill()
        if is_ready(self._snapshot):
            snapshot, self._snapshot = self._snapshot, None
            # If the server has failed, the next ping detects it.
            with contextlib.suppress(self._ray.exceptions.RayError):
                self._state = self._ray.get(snapshot, timeout=self.server.call_seconds)
        now = time.monotonic()
        if self._ping is None and now >= self._next_ping:
            self._asked, self._next_ping = now, now + POLL_SECONDS
            self._ping = self.server.actor.ask.remote("version")
        if self._snapshot is None and now >= self._next_snapshot and not self.lost:
            self._next_snapshot = now + self.every
            self._snapshot = self.server.actor.snapshot.remote()

    @property
    def _patience(self) -> float:
        return max(self.frozen_after, START_SECONDS) if self.lost else self.frozen_after

    def _take_answer(self, ping: Any) -> None:
        """Handles a finished ping. A restarted server raises ``NotRestored``, and is restored."""
        errors = self._ray.exceptions
        try:
            self.version = self._ray.get(ping, timeout=self.server.call_seconds)
            self.lost = False
        except errors.RayTaskError as error:
            if not isinstance(error.cause, NotRestored):
                raise error.cause from None
            self._lose("its process was lost")
            self._snapshot = None
            self._restore()
        except errors.RayError as error:
            self._lose(str(error).strip().splitlines()[0])

    def _lose(self, why: str) -> None:
        """Marks the server as lost, and records the event once per failure."""
        if not self.lost:
            self.lost = True
            self.record("lost", self.server.name, why)

    def _kill(self) -> None:
        node, pid = self._place
        if node == self._ray.get_runtime_context().get_node_id():
            # Killing it through Ray would first wait five seconds for a clean exit.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        else:
            self._ray.kill(self.server.actor, no_restart=False)

    def _restore(self) -> None:
        try:
            restored = self.server.actor.restore.remote(self._state, True)
            self._ray.get(restored, timeout=self.server.call_seconds)
            self._place = self.server.place()
        except self._ray.exceptions.RayError, Unreachable:
            return  # lost again; the next check will show it
        self.lost = False
        self.num_restored += 1
        version = self._state["version"]
        self.record("restored", self.server.name, f"as it was at version {version}")
