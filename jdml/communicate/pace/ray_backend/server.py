"""The client for a parameter server in a Ray actor; it has the methods of :class:`Server`.

The actor is a ``ServerProcess``, whose method ``ask`` forwards a call to its :class:`Server`.
"""

import contextlib
import functools
import inspect
import math
import time
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import numpy as np

from jdml._checks import check_int
from jdml._typing import PyTree
from jdml.communicate.pace.errors import NotRestored, StaleTimeout, Unreachable
from jdml.communicate.pace.messages import Ack, Registration, Snapshot
from jdml.communicate.pace.payload import Parcel, UpdateEncoder, frozen
from jdml.communicate.pace.ray_backend.server_process import SHARED_FROM, ServerProcess, fetch
from jdml.communicate.pace.ray_backend.session import import_ray, ray_in_session
from jdml.communicate.pace.ray_backend.shared_memory import (
    OnOtherMachine,
    PayloadReader,
    SharedMemory,
    Stale,
    machine,
)
from jdml.communicate.pace.rules.base import Rule
from jdml.communicate.pace.runner import wait_in_slices
from jdml.communicate.pace.server import Server
from jdml.communicate.pace.sharded import ShardedServer

LEASE_OF_SHARD = 0.75
"""Fraction of the user's lease (a worker's inactivity timeout) that the server enforces.

The remainder allows for the delay until the server next checks the leases.
"""
POLL_SECONDS = 1.0
"""Largest time in seconds that a call waits at the server before the client repeats it."""
START_SECONDS = 120.0
"""Time limit in seconds for the start of a process."""
TIDY_SECONDS = 2.0
"""Time limit in seconds for the cleanup of a process before it ends."""
CALL_SECONDS = 30.0
"""Time in seconds after which the answer to a non-blocking call is considered lost."""


def _remote_attribute(name: str) -> Any:
    """A property that asks the server's process for its attribute."""
    return property(lambda self: self._call("ask", name))


def _remote_method(method: Callable[..., Any]) -> Any:
    """Wraps a method of :class:`Server` as a remote call with the same signature."""
    signature = inspect.signature(method)

    @functools.wraps(method)
    def call(self: RayServer, *args: Any, **kwargs: Any) -> Any:
        return self._call("ask", method.__name__, *signature.bind(self, *args, **kwargs).args[1:])

    return call


class RayServer:
    """A client with the methods of :class:`Server`; create one with :func:`ray_server`.

    It can be sent to other processes. A call whose answer is lost (because the process died or took
    too long) is repeated for ``patience`` seconds. Repeated calls have no additional effect,
    because each push has a number and each registration a token.

    Bytes sent: a pull transfers the encoded parameters, and a push the encoded update. On one
    machine they go through shared memory, and the receiver reads them without a copy. To another
    machine they go through Ray's object store, with one transfer per machine and version. Calls
    that carry no parameters or state send less than a kilobyte.

    Attributes:
      name: Name of the server in messages.
      actor: Handle of the Ray actor.
    """

    # Whether large pushes try shared memory, which needs the server to be on this machine.
    _near: bool

    def __init__(
        self,
        name: str,
        params: PyTree,
        rule: Rule,
        num_workers: int,
        *,
        push: Any = None,
        pull: Any = None,
        lease: float = math.inf,
        seed: int = 0,
        patience: float = 60.0,
        call_seconds: float = CALL_SECONDS,
        actor_options: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        params = jax.tree.map(np.asarray, params)
        server_options = {"push": push, "pull": pull, "seed": seed, **options}
        server_options["lease"] = LEASE_OF_SHARD * lease
        if "now" in options:
            raise ValueError(
                "ray_server(now=...) is not supported: leases are measured in wall-clock seconds."
            )
        # This checks the arguments here, so that errors are not raised in another process.
        local = Server(params, rule, num_workers, **server_options)
        self.name, self.num_workers, self.now = name, num_workers, time.monotonic
        self.lease, self.patience, self.call_seconds = lease, patience, call_seconds
        self.push_format, self._pull_format, self._seed = local.push_format, local.pull_format, seed
        self._open_shared_memory()
        ray = ray_in_session()
        ray_options = {
            "num_cpus": 0,
            "max_restarts": -1,  # Ray restarts it without state; the run restores it
            "max_task_retries": 0,
            # Each worker may have two waiting calls, because a lost call is repeated.
            "max_concurrency": 2 * num_workers + 16,
            **(actor_options or {}),
        }
        actor_class = ray.remote(ServerProcess).options(**ray_options)
        self.actor = actor_class.remote(self.push_format, rule, num_workers, server_options)
        # The parameters are not constructor arguments, because Ray keeps these for restarts.
        self.actor.begin.remote(tuple(jax.tree.leaves(params)))

    def _call(
        self,
        method: str,
        *args: Any,
        seconds: float = 0.0,
        again: bool = True,
        read: Callable[[Any], Any] | None = None,
    ) -> Any:
        """Calls a method of the actor, and converts the answer with ``read``.

        ``seconds`` is the time that the call may wait at the server. With ``again``, a lost call is
        retried for up to ``patience`` seconds.
        """
        ray = import_ray()
        errors = ray.exceptions
        deadline, pause = time.monotonic() + self.patience, 0.02
        while True:
            try:
                ref = getattr(self.actor, method).remote(*args)
                answer = ray.get(ref, timeout=seconds + self.call_seconds)
                return answer if read is None else read(answer)
            except errors.RayTaskError as error:
                if not isinstance(error.cause, NotRestored):
                    raise error.cause from None
                why = str(error.cause)
            except errors.GetTimeoutError:
                why = f"no answer within {seconds + self.call_seconds:g} s."
            except (errors.RayActorError, errors.ObjectLostError) as error:
                why = _first_line(error)
            except Stale:
                why = "the payload in shared memory is gone."
            if time.monotonic() >= deadline or not again:
                raise Unreachable(f"{self.name} did not answer {method!r}: {why}")
            time.sleep(pause)
            pause = min(2 * pause, 0.5)

    # The methods of Server.

    version = _remote_attribute("version")
    min_clock = _remote_attribute("min_clock")
    params = _remote_attribute("params")
    apply_state = _remote_attribute("apply_state")
    staleness = _remote_attribute("staleness")
    traffic = _remote_attribute("traffic")
    agree = _remote_method(Server.agree)
    skip_to = _remote_method(Server.skip_to)
    resume = _remote_method(Server.resume)
    last_incarnation = _remote_method(Server.last_incarnation)
    members = _remote_method(Server.members)
    evict = _remote_method(Server.evict)
    expire = _remote_method(Server.expire)
    close = _remote_method(Server.close)
    clock = _remote_method(Server.clock)

    def register(self, worker: int, incarnation: int = 0) -> Registration:
        return self._call("register", worker, incarnation, uuid.uuid4().hex)

    def heartbeat(self, worker: int, incarnation: int) -> None:
        self._call("heartbeat", worker, incarnation)

    def try_pull(
        self,
        worker: int,
        max_staleness: float | None = None,
        *,
        incarnation: int | None = None,
        clock: int | None = None,
    ) -> Snapshot | None:
        with contextlib.suppress(StaleTimeout):
            return self.pull(worker, max_staleness, 0.0, incarnation=incarnation, clock=clock)
        return None

    def pull(
        self,
        worker: int,
        max_staleness: float | None = None,
        timeout: float | None = None,
        *,
        incarnation: int | None = None,
        clock: int | None = None,
    ) -> Snapshot:
        """As ``Server.pull``.

        A waiting call is repeated after an eighth of the lease. The lease of a worker that hangs
        while it waits therefore expires.
        """

        def read(answer: tuple[int, int, int, Any]) -> Snapshot:
            version, min_clock, nbytes, content = answer
            parcel = Parcel(fetch(content, self._reader, self.call_seconds), nbytes)
            return Snapshot(version, min_clock, parcel, self._pull_format)

        def wait(seconds: float) -> Snapshot:
            asked = (worker, max_staleness, seconds, incarnation, clock, self._here)
            return self._call("pull", *asked, seconds=seconds, read=read)

        return wait_in_slices(wait, timeout, min(POLL_SECONDS, self.lease / 8))

    def sender(self, worker: int) -> UpdateEncoder:
        return UpdateEncoder(self.push_format, self._seed, worker)

    def push(
        self, worker: int, incarnation: int, seq: int, update: PyTree, base_version: int
    ) -> Ack:
        """Sends an update, as ``Server.push`` does.

        An update of less than ``SHARED_FROM`` bytes is an argument of the call. A larger update
        goes through shared memory if possible, and otherwise through Ray's object store.
        """
        update = self.push_format.pushed(update)
        content, nbytes = update.content, update.nbytes
        if nbytes >= SHARED_FROM:
            if self._near and (stored := self._shared_memory.put(content)):
                location, hold = stored  # keeps the memory until the answer arrives
                try:
                    return self._call(
                        "push", worker, incarnation, seq, location, nbytes, base_version
                    )
                except OnOtherMachine, Stale:
                    self._near = False
                finally:
                    del hold
            # In a list, Ray passes the reference on without waiting for the data, which is faster.
            content = [import_ray().put(content)]
        return self._call("push", worker, incarnation, seq, content, nbytes, base_version)

    def snapshot(self) -> dict[str, Any]:
        return self._call("snapshot")

    def restore(self, state: dict[str, Any], *, fence: bool = False) -> None:
        """As ``Server.restore``; with ``fence`` all members of the state must register again."""
        self._call("restore", state, fence)

    def place(self) -> tuple[str, int]:
        """The Ray node and the process id of the server."""
        return self._call("place", again=False)

    def stop(self) -> None:
        """Ends the server process."""
        ray = import_ray()
        with contextlib.suppress(ray.exceptions.RayError):
            ray.get(self.actor.tidy.remote(), timeout=TIDY_SECONDS)
        ray.kill(self.actor)

    def __getstate__(self) -> dict[str, Any]:
        # These attributes belong to the shared memory of a single process and are not pickled.
        process_local = {"_shared_memory", "_reader", "_here", "_near"}
        return {name: value for name, value in self.__dict__.items() if name not in process_local}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._open_shared_memory()

    def _open_shared_memory(self) -> None:
        self._here = machine(import_ray().get_runtime_context().get_node_id())
        self._shared_memory, self._reader = SharedMemory(self._here), PayloadReader(self._here)
        self._near = True  # assume the same machine until the server cannot read the shared memory


class ShardedRayServer(ShardedServer):
    """A :class:`ShardedServer` whose servers are actors; it calls them in parallel."""

    servers: Any

    def __init__(
        self, params: PyTree, rule: Rule, num_workers: int, num_shards: int, **options: Any
    ) -> None:
        self._pool: ThreadPoolExecutor | None = None
        super().__init__(params, rule, num_workers, num_shards, **options)

    def _server(self, number: int, *args: Any, **options: Any) -> Any:
        return RayServer(f"server shard {number}", *args, **options)

    def _each(self, call: Any, *args: Any) -> list[Any]:
        if self._pool is None:
            self._pool = ThreadPoolExecutor(len(self.servers))
        return list(self._pool.map(call, self.servers, *args))

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_pool": None}

    def stop(self) -> None:
        """Ends all server processes."""
        for s in self.servers:
            s.stop()


def ray_server(
    params: PyTree, rule: Rule, num_workers: int, *, num_shards: int = 1, **options: Any
) -> Any:
    """Starts a parameter server in one or several processes.

    Several processes have equal shares of the parameters' bytes.

    Args:
      params: Pytree of arrays: the initial parameters.
      rule: As for :class:`Server`; it is sent to the server process.
      num_workers: As for :class:`Server`.
      num_shards: Number of server processes; with more than one see :class:`ShardedServer`.
      options: ``push``, ``pull``, ``seed`` and ``on_applied`` (called in the server process) as for
        :class:`Server`, and also:

        - ``lease``: Time in seconds after which a worker without calls is evicted, so that others
          no longer wait for it. The server itself uses three quarters of it.
        - ``patience``: Time in seconds for which callers try to reach the server; by default 60.
        - ``call_seconds``: Time in seconds after which an answer counts as lost; by default 30.
        - ``actor_options``: Options for Ray's ``.options``, such as ``{"num_cpus": 1}``. By default
          a server reserves no resources.

    Raises:
      ImportError: Ray is not installed.
      ValueError: as for :class:`Server`, or there is no Ray session.
    """
    check_int("ray_server", "num_shards", num_shards)
    ray_in_session()
    params = jax.tree.map(frozen, params)
    server: RayServer | ShardedRayServer
    if num_shards == 1:
        server = RayServer("the server", params, rule, num_workers, **options)
    else:
        server = ShardedRayServer(params, rule, num_workers, num_shards, **options)
    assert server.version == 0  # waits until all processes have started
    return server


def _first_line(error: BaseException) -> str:
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    return f"{type(error).__name__}: {lines[0] if lines else ''}"
