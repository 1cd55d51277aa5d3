"""The Ray actor that hosts a parameter server; workers call it through ``RayServer``."""

import ctypes
import math
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import numpy as np

from jdml.communicate.pace.errors import Evicted, NotRestored
from jdml.communicate.pace.messages import Ack, Registration
from jdml.communicate.pace.payload import Format, Leaves, Parcel
from jdml.communicate.pace.ray_backend.session import import_ray
from jdml.communicate.pace.ray_backend.shared_memory import (
    Location,
    PayloadReader,
    SharedMemory,
    machine,
)
from jdml.communicate.pace.rules.base import Rule
from jdml.communicate.pace.server import Server

SHARED_FROM = 1 << 20
"""Minimum size in bytes of a payload that is sent through shared memory."""
CHECKS_PER_LEASE = 16
GET_SECONDS = 30.0
"""Time limit in seconds for reading data from shared memory or from another node."""


class ServerProcess:
    """Makes a :class:`Server` available to other processes; its methods run in several threads.

    No call blocks for long, so that workers that die or hang while waiting are detected. A pull
    that cannot be answered within its time limit raises `StaleTimeout`, and the client repeats it.

    The actor rejects all calls until it receives the initial parameters or, after a restart, a
    saved state. After a restart all workers must register again, because their pushes since the
    saved state are lost.
    """

    def __init__(
        self, params_format: Format, rule: Rule, num_workers: int, options: dict[str, Any]
    ) -> None:
        jax.config.update("jax_platforms", "cpu")
        _keep_freed_memory()
        self._ray = import_ray()
        self._format = params_format
        self._server_arguments = (rule, num_workers, options)
        self._server: Server | None = None
        # Maps (worker, incarnation) to the token of its registration, to recognize a retry.
        self._registered: dict[tuple[int, int], str] = {}
        # Maps a worker to its incarnation in the restored state. Only newer ones are accepted.
        self._fenced: dict[int, int] = {}
        self._publishing = threading.Lock()  # guards updates of _published
        self._here = machine(self.place()[0])
        self._shared_memory, self._reader = SharedMemory(self._here), PayloadReader(self._here)
        # The last published parcel, and {reader is on this machine: stored copy}. Each copy is a
        # tuple whose first item is the reference that readers get.
        self._published: tuple[Parcel | None, dict[bool, Any]] = (None, {})
        self._last_read = -1  # the version that the latest pull returned
        # Stores a new version in the background, before a worker pulls it.
        self._ahead = ThreadPoolExecutor(1, thread_name_prefix="publishing")

    def begin(self, leaves: Leaves) -> None:
        """Sets the initial parameters, if the server has none yet."""
        if self._server is None:
            self._server = self._new_server(leaves)

    def ask(self, name: str, *args: Any) -> Any:
        """Returns an attribute of the server, or calls one of its methods."""
        value = getattr(self._open(), name)
        return value(*args) if callable(value) else value

    def heartbeat(self, worker: int, incarnation: int) -> None:
        self._open(worker, incarnation).heartbeat(worker, incarnation)

    def register(self, worker: int, incarnation: int, token: str) -> Registration:
        """As ``Server.register``; a repeated call with the same token returns the same answer."""
        server = self._open(worker, incarnation)
        if self._registered.get((worker, incarnation)) == token:
            server.heartbeat(worker, incarnation)
            return Registration(server.clock(worker), server.version)
        registration = server.register(worker, incarnation)
        self._registered[worker, incarnation] = token
        return registration

    def pull(
        self,
        worker: int,
        max_staleness: float | None,
        seconds: float,
        incarnation: int | None,
        clock: int | None,
        reader: str,
    ) -> tuple[int, int, int, Any]:
        """As ``Server.pull``; returns ``(version, min_clock, nbytes, content)``.

        Content of 1.05 MB or more is sent through shared memory: as a :class:`Location` for a
        ``reader`` on this machine, and otherwise as a reference to Ray's object store, in a list.
        It is stored only once for all readers of a version.
        """
        server = self._open(worker, incarnation)
        snapshot = server.pull(worker, max_staleness, seconds, incarnation=incarnation, clock=clock)
        parcel, self._last_read = snapshot.parcel, snapshot.version
        content = self._shared(parcel, reader == self._here)
        return snapshot.version, snapshot.min_clock, parcel.nbytes, content

    def push(
        self,
        worker: int,
        incarnation: int,
        seq: int,
        content: Any,
        nbytes: int,
        base_version: int,
    ) -> Ack:
        """As ``Server.push``; content in shared memory (see :meth:`pull`) is not copied.

        If the previous version was read by a worker, the new version is written to shared memory
        immediately.

        Raises:
          OnOtherMachine: the payload is in the memory of another machine.
          Stale: the payload does not exist any more.
        """
        server = self._open(worker, incarnation)
        content = fetch(content, self._reader, GET_SECONDS)
        was_read = self._last_read == server.version
        ack = server.push(worker, incarnation, seq, Parcel(content, nbytes), base_version)
        if was_read and ack.version > base_version:
            self._ahead.submit(self._publish, server)
        return ack

    def _publish(self, server: Server) -> None:
        """Stores the newest version for the kinds of readers (local, remote) of the last one."""
        parcel = server.published().parcel
        for near in tuple(self._published[1]):
            self._shared(parcel, near)

    def snapshot(self) -> dict[str, Any]:
        """As ``Server.snapshot``, with NumPy arrays."""
        state = self._open().snapshot()
        state["apply"] = jax.tree.map(on_host, state["apply"])
        return state

    def restore(self, state: dict[str, Any], fence: bool) -> None:
        """As ``Server.restore``; with ``fence`` all members must register again."""
        server = self._new_server(state["leaves"]) if self._server is None else self._server
        server.restore(state)
        self._registered = {}
        self._fenced = {w: m.incarnation for w, m in server.members().items()} if fence else {}
        self._server = server

    def tidy(self) -> None:
        """Removes the shared memory of this process, before it ends."""
        self._shared_memory.close()

    def place(self) -> tuple[str, int]:
        """The Ray node and the process id of this process."""
        return self._ray.get_runtime_context().get_node_id(), os.getpid()

    def _open(self, worker: int = -1, incarnation: int | None = None) -> Server:
        """Returns the server, unless it has no state yet or the caller must register again."""
        if self._server is None:
            raise NotRestored("its process was restarted, and its state is not restored yet.")
        if incarnation is not None and incarnation <= self._fenced.get(worker, -math.inf):
            raise Evicted(
                f"worker {worker} (incarnation {incarnation}): its server was lost and restored "
                "from a snapshot; register as a newer incarnation."
            )
        return self._server

    def _shared(self, parcel: Parcel, near: bool) -> Any:
        """Returns a small parcel's content, or stores a large parcel once and returns a reference.

        ``near`` is True if the reader is on this machine.
        """
        if parcel.nbytes < SHARED_FROM:
            return parcel.content
        with self._publishing:
            if self._published[0] is not parcel:
                self._published = (parcel, {})
            places = self._published[1]
            if near not in places:
                stored = self._shared_memory.put(parcel.content) if near else None
                places[near] = stored or ([self._ray.put(parcel.content)], None)
            return places[near][0]

    def _new_server(self, leaves: Leaves) -> Server:
        rule, num_workers, options = self._server_arguments
        # New versions are computed directly in shared memory, from which they will be read.
        options = {"room": self._shared_memory.room} | options
        server = Server(self._format.tree(leaves), rule, num_workers, **options)
        if server.lease < math.inf:
            threading.Thread(target=_watch_leases, args=(server,), daemon=True).start()
        return server


def fetch(content: Any, reader: PayloadReader, seconds: float) -> Any:
    """The arrays of a message: from shared memory, from Ray's object store, or in the message."""
    if isinstance(content, Location):
        return reader.read(content)
    return import_ray().get(content[0], timeout=seconds) if isinstance(content, list) else content


def _keep_freed_memory() -> None:
    """Makes glibc keep freed memory, so that a new version reuses the memory of an old one.

    By default glibc returns large arrays to the system, which clears every page again. This takes a
    third of the time of adding an update of 50 MB.
    """
    library = ctypes.CDLL(None)
    if not hasattr(library, "mallopt"):
        return
    # M_ARENA_MAX, M_MMAP_MAX and M_TRIM_THRESHOLD from glibc's malloc.h.
    arena_max, mmap_max, trim_threshold = -8, -4, -1
    library.mallopt(arena_max, 1)
    library.mallopt(mmap_max, 0)
    library.mallopt(trim_threshold, 1 << 30)


def _watch_leases(server: Server) -> None:
    while True:
        time.sleep(server.lease / CHECKS_PER_LEASE)
        server.expire()


def on_host(x: Any) -> Any:
    """Converts a JAX array to NumPy if its dtype allows it."""
    is_plain = isinstance(x, jax.Array) and not jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
    return np.asarray(x) if is_plain else x
