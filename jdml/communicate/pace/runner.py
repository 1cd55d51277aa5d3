"""Runs a worker of asynchronous training in real time, and measures the run.

A worker is a generator of pull, compute and push requests. :class:`Runner` serves them by calling
the parameter server.

All backends with a thread or process per worker use this loop; the simulation has its own. If a run
is stopped, a computation in progress is finished and its update is sent, so that the counters of
server and workers agree afterwards. Only a waiting pull is interrupted.

A worker's connection to its server holds the worker's incarnation (restart count) and clock (push
count). At the start of a run, :func:`attach` connects all workers: new ones register, and members
from an earlier run continue. :func:`renew` reconnects a worker that has failed or was evicted. At
the end, :func:`detach` stores the residual of error feedback in the worker.
"""

import contextlib
import dataclasses
import functools
import math
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.arrivals import Durations
from jdml.communicate.pace.errors import Evicted, PaceError, StaleTimeout
from jdml.communicate.pace.messages import Ack
from jdml.communicate.pace.payload import Parcel
from jdml.communicate.pace.sharded import AnyServer
from jdml.communicate.pace.workers.base import Compute, Pull, Push, Worker


class Connection:
    """The connection of one incarnation of a worker, through which it makes all its calls.

    Args:
      server: A :class:`Server` or :class:`ShardedServer`.
      worker: Worker id.
      incarnation: Number of restarts of the worker.
      clock: Sequence number of the next push if the worker is a member already; ``None`` registers
        it.

    Raises:
      ValueError, Evicted: as ``Server.register``.
    """

    def __init__(
        self, server: AnyServer, worker: int, incarnation: int = 0, clock: int | None = None
    ) -> None:
        if clock is None:
            clock = server.register(worker, incarnation).clock
        self.server, self.worker, self.incarnation = server, worker, incarnation
        self.clock = clock
        """Sequence number of the next push."""
        self.sender = server.sender(worker)

    def encode(self, update: PyTree) -> tuple[int, Parcel]:
        """Encodes an update; returns ``(seq, parcel)`` for :meth:`push`, and counts it as sent."""
        seq, self.clock = self.clock, self.clock + 1
        return seq, self.sender(update, seq)

    def push(self, seq: int, parcel: Parcel, base_version: Any) -> Ack:
        """Sends an encoded update to the server; it is safe to repeat this after an error."""
        return self.server.push(self.worker, self.incarnation, seq, parcel, base_version)

    def try_pull(self, max_staleness: float | None = None) -> Any:
        """``Server.try_pull``, counting also pushes that have not arrived yet."""
        return self.server.try_pull(
            self.worker, max_staleness, incarnation=self.incarnation, clock=self.clock
        )

    def pull(self, max_staleness: float | None = None, timeout: float | None = None) -> Any:
        """``Server.pull``, counting also pushes that have not arrived yet."""
        return self.server.pull(
            self.worker, max_staleness, timeout, incarnation=self.incarnation, clock=self.clock
        )


def attach(server: AnyServer, workers: Sequence[Worker]) -> list[Connection]:
    """Connects workers at the start of a run, new ones and members from an earlier run.

    Two runs must not use the same workers at the same time.

    Raises:
      ValueError: the number of workers differs from that of the server, or two workers have the
        same number.
    """
    numbers = [worker.number for worker in workers]
    if len(numbers) != server.num_workers:
        raise ValueError(
            f"got {len(numbers)} workers, but the server was created for {server.num_workers}."
        )
    duplicates = sorted({n for n in numbers if numbers.count(n) > 1})
    if duplicates:
        raise ValueError(
            f"several workers have the number {duplicates}; give each worker its own number."
        )
    return [connect(server, worker, server.resume(worker.number)) for worker in workers]


def connect(server: AnyServer, worker: Worker, resumed: tuple[int, int] | None) -> Connection:
    """Connects a worker at ``resumed = (incarnation, clock)``, or as a new incarnation if None."""
    worker.agree(server)
    if resumed is None:
        worker.lose_unsent()
    incarnation, clock = resumed or (server.last_incarnation(worker.number) + 1, None)
    connection = Connection(server, worker.number, incarnation, clock)
    connection.sender.residual = worker.residual
    return connection


def renew(connection: Connection, worker: Worker) -> Connection:
    """Connects the next incarnation of a worker; the caller must then call its ``run()`` again.

    Updates that were computed but not sent are lost, and so is the residual of error feedback.
    """
    worker.agree(connection.server)  # A restarted server has lost the workers' terms.
    known = connection.server.last_incarnation(worker.number)
    worker.lose_unsent()
    return Connection(connection.server, worker.number, max(known, connection.incarnation) + 1)


def detach(connection: Connection, worker: Worker) -> None:
    """Stores the residual of error feedback in the worker, for a later run."""
    worker.residual = connection.sender.residual


def wait_in_slices(
    call: Callable[[float], Any],
    timeout: float | None,
    longest: float,
    stop: threading.Event | None = None,
) -> Any:
    """Repeats ``call(seconds)``, with at most ``longest`` seconds, while it raises `StaleTimeout`.

    Returns its result, or ``None`` once ``stop`` is set. After ``timeout`` the error is raised.
    """
    end = math.inf if timeout is None else time.monotonic() + timeout
    while stop is None or not stop.is_set():
        left = max(end - time.monotonic(), 0.0)
        try:
            return call(min(left, longest))
        except StaleTimeout as error:
            if left <= longest:
                # Report the total wait, not that of the last call.
                message = re.sub(r"waited \S+ s", f"waited {timeout:g} s", str(error))
                raise StaleTimeout(message) from None
    return None


@dataclasses.dataclass
class Tally:
    """Times and counters of a worker; only the thread that runs the worker changes them.

    :class:`WallRun` describes the fields.
    """

    computing_wall_seconds: float = 0.0
    waiting_wall_seconds: float = 0.0
    pushing_wall_seconds: float = 0.0
    num_steps: int = 0
    num_pushes: int = 0
    refused: int = 0
    returns: int = 0


@dataclasses.dataclass
class Runner:
    """Runs one worker, on the default devices of the thread that calls it.

    Attributes:
      worker: The worker to run.
      server: Its server; the backend sets ``connection`` before it calls :meth:`run`.
      stop: Ends the run when set. The runner also sets it when the server reaches ``num_versions``.
      timeout: Largest time of a pull in seconds; ``None`` for no limit.
      num_versions: Version of the server at which the run ends.
      pauses: Artificial delays of local steps in seconds, to simulate a slow worker.
      column: The worker's column of ``pauses``.
      poll_seconds: Interval in seconds at which a waiting pull checks ``stop``.
    """

    worker: Worker
    server: AnyServer
    stop: threading.Event
    timeout: float | None
    num_versions: float
    pauses: Durations | None
    column: int
    poll_seconds: float = 0.05

    def __post_init__(self) -> None:
        self.connection: Connection
        self.tally = Tally()

    def rehearse(self, params: PyTree) -> None:
        """Compiles the worker's local step and the encoding of its update."""
        self.server.sender(self.worker.number)(self.worker.rehearse(params), 0)

    def renew_lease(self) -> None:
        with contextlib.suppress(PaceError):  # the worker's own next call raises the same error
            self.server.heartbeat(self.worker.number, self.connection.incarnation)

    def run(self) -> None:
        """Runs the worker until ``stop`` is set.

        An eviction (because the worker was slow, or the server was restarted) is not a failure: the
        worker registers again as a new incarnation.

        Raises:
          StaleTimeout: a pull took longer than ``timeout``; names the workers it waited for.
          Evicted: a newer incarnation has replaced the worker.
          Closed: the server was closed.
          Exception: any exception of the task.
        """
        name = f"{threading.current_thread().name} sender"
        while not self.stop.is_set():
            try:
                # The executor starts its thread only when a worker does not wait for a push.
                with ThreadPoolExecutor(1, thread_name_prefix=name) as sender:
                    self._answer_requests(sender)
            except Evicted:
                if self.server.last_incarnation(self.worker.number) > self.connection.incarnation:
                    raise
                self.connection = renew(self.connection, self.worker)
                self.tally.returns += 1

    def _answer_requests(self, sender: ThreadPoolExecutor) -> None:
        """Drives the worker's generator until ``stop`` is set.

        Each iteration runs the worker up to its next request, which counts as computing time, and
        then serves the request. A push is served even after ``stop``. If the worker does not wait
        for a push, ``sender`` sends it in the background; at most one is ``in_flight``.
        """
        worker, connection, tally, stop = self.worker, self.connection, self.tally, self.stop
        requests, answer = worker.run(), None
        in_flight: Future[Ack] | None = None
        while True:
            began = time.monotonic()
            request = requests.send(answer)
            if isinstance(request, Push):
                jax.block_until_ready(request.update)
            elif isinstance(request, Compute) and self.pauses is not None:
                stop.wait(self.pauses.total(self.column, worker.num_steps, request.num_steps))
            tally.computing_wall_seconds += time.monotonic() - began

            began, answer = time.monotonic(), None
            if isinstance(request, Push):
                if in_flight is not None:  # pushes are sent in order
                    self._count(in_flight.result())
                message = (*connection.encode(request.update), request.base_version)
                if request.wait:
                    in_flight, answer = None, self._count(connection.push(*message))
                else:
                    in_flight = sender.submit(connection.push, *message)
                tally.pushing_wall_seconds += time.monotonic() - began
            elif stop.is_set():
                break
            elif isinstance(request, Pull):
                pull = functools.partial(connection.pull, request.max_staleness)
                answer = wait_in_slices(pull, self.timeout, self.poll_seconds, stop)
                tally.waiting_wall_seconds += time.monotonic() - began
                if answer is None:
                    break
            else:
                tally.num_steps += request.num_steps
        if in_flight is not None:
            self._count(in_flight.result())

    def _count(self, ack: Ack) -> Ack:
        """Counts an acknowledged push, and sets ``stop`` once ``num_versions`` is reached."""
        self.tally.num_pushes += 1
        self.tally.refused += not (ack.accepted or ack.duplicate)
        if ack.version >= self.num_versions:
            self.stop.set()
        return ack


class WallEvaluation(NamedTuple):
    """A result of ``evaluate``, with the time and version at which it was computed."""

    wall_seconds: float
    version: int
    value: Any


@dataclasses.dataclass(frozen=True)
class WallRun:
    """Measurements of a run in real time. Arrays have one entry per worker, in order.

    Attributes:
      wall_seconds: Time from the first local step until all workers have stopped, without
        compilation.
      evaluations: Results of ``evaluate``, in order.
      computing_wall_seconds: Time spent on local steps, pauses included.
      waiting_wall_seconds: Time spent in pulls.
      pushing_wall_seconds: Time spent in pushes for which the worker waited.
      num_steps: Number of local steps.
      num_pushes: Number of acknowledged pushes.
      refused: Total number of pushes that the server rejected (``accepted=False``).
      restarts: Number of restarts after failures, by worker number.
      returns: Number of registrations after an eviction, by worker number.
      gone: Maps each permanently removed worker to the reason.
    """

    wall_seconds: float
    evaluations: list[WallEvaluation]
    computing_wall_seconds: np.ndarray
    waiting_wall_seconds: np.ndarray
    pushing_wall_seconds: np.ndarray
    num_steps: np.ndarray
    num_pushes: np.ndarray
    refused: int
    restarts: dict[int, int]
    returns: dict[int, int]
    gone: dict[int, str]


def columns_of(tallies: Mapping[int, Tally]) -> dict[str, Any]:
    """Converts tallies, keyed by worker id, to keyword arguments for :class:`WallRun`."""
    columns = {name: np.array([vars(t)[name] for t in tallies.values()]) for name in vars(Tally())}
    returns = {number: tally.returns for number, tally in tallies.items() if tally.returns}
    return columns | {"refused": int(columns["refused"].sum()), "returns": returns}


def evaluation_times(ended: threading.Event, seconds: float, every: float) -> Iterator[float]:
    """Waits for the event, for at most ``seconds``, and yields the elapsed time at each interval.

    Intervals that pass while the caller evaluates are skipped.
    """
    began, due = time.monotonic(), every
    while not ended.is_set() and (elapsed := time.monotonic() - began) < seconds:
        if elapsed < due:
            ended.wait(min(seconds - elapsed, due - elapsed, 60.0))  # ``wait`` rejects infinity
        else:
            yield elapsed
            due = every * ((time.monotonic() - began) // every + 1)
