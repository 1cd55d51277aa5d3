"""Event handlers for the discrete-event simulation of asynchronous training.

Each worker is a generator of pull, compute and push requests. :class:`Simulation` serves them with
a real parameter server, and schedules each reply at its simulated time. ``simulate`` runs the event
loop.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from jdml.communicate.arrivals import Durations
from jdml.communicate.pace.errors import Evicted
from jdml.communicate.pace.messages import Ack
from jdml.communicate.pace.payload import Parcel
from jdml.communicate.pace.runner import Connection, attach, detach, renew
from jdml.communicate.pace.sharded import AnyServer
from jdml.communicate.pace.virtual.clock import EventQueue, VirtualSeconds
from jdml.communicate.pace.virtual.conditions import NetworkState, Outage
from jdml.communicate.pace.workers.base import Compute, Pull, Push, Run, Worker


class Event(NamedTuple):
    """One record of a simulation's trace.

    Attributes:
      virtual_seconds: Simulated time of the event.
      worker: Worker id.
      what: Kind of event, such as ``"compute"``, ``"pull"``, ``"push"`` or ``"killed"``.
      number: The step count of a computation, the version of a pull, the sequence number of a push,
        or the incarnation at a failure or registration.
    """

    virtual_seconds: VirtualSeconds
    worker: int
    what: str
    number: int


class Evaluation(NamedTuple):
    """A result of ``evaluate``, with the time and version at which it was computed."""

    virtual_seconds: VirtualSeconds
    version: int
    value: Any


@dataclasses.dataclass(frozen=True)
class VirtualRun:
    """The result of a simulation.

    Attributes:
      virtual_seconds: Simulated duration of the run.
      num_events: Number of computations, received pushes and answered pulls.
      evaluations: Results of ``evaluate``, in order.
      computing_virtual_seconds: Per worker, time spent on local steps.
      waiting_virtual_seconds: Per worker, time spent in waiting pulls.
      refused: Number of rejected pushes (``accepted=False``).
      trace: All events, if a trace was requested.
    """

    virtual_seconds: VirtualSeconds
    num_events: int
    evaluations: list[Evaluation]
    computing_virtual_seconds: np.ndarray
    waiting_virtual_seconds: np.ndarray
    refused: int
    trace: list[Event]


class Actor:
    """A worker and its state in the simulation.

    Attributes:
      index: The position in ``Simulation.actors``, which may differ from the worker's id.
      run: The worker's generator of requests. A restart replaces it and ``connection``.
      steps: The number of local steps started, which selects the durations of the next ones.
      in_flight: Whether a push awaits its acknowledgment. Only one push may do so at a time.
      next_push: A push that blocks the worker until the push in flight is acknowledged.
      busy_since, busy_until: The start and end of the current computation, or both 0.
      dead: Whether the worker was killed and has not restarted, or is frozen forever.
      frozen_until: The time until which replies to the worker are delayed; None if not frozen.
    """

    def __init__(self, index: int, worker: Worker) -> None:
        self.index, self.worker = index, worker
        self.run: Run
        self.connection: Connection
        self.generation = 0
        """Counts deaths and restarts; events of earlier generations are ignored."""
        self.steps = worker.num_steps
        self.in_flight = False
        self.next_push: Push | None = None
        self.busy_since = self.busy_until = 0.0
        self.dead = False
        self.frozen_until: float | None = None


class Simulation:
    """All workers of a simulation. A worker continues after an event or a change at the server.

    :meth:`drive` takes a worker's requests, which pass through these methods. Each ``~>`` is a
    delay in simulated time, and :meth:`resume` calls :meth:`drive` again::

        Compute:  drive ~> resume
        Pull:     drive ~> on_pull ~> resume
        Push:     drive -> send ~> on_push ~> on_ack -> resume

    A pull that the server cannot answer yet is retried by :meth:`answer_waiting`. After sending a
    push with ``wait=False``, the worker continues at once. Without a network, messages take no
    time, and :meth:`drive` serves them directly.

    Attributes:
      actors: The workers, in the order of the columns of the computing times.
      waiting: The pulls that wait at the server, and since when, by the index of the worker.
      num_events, computing, waited, refused, trace: As in :class:`VirtualRun`.
    """

    def __init__(
        self,
        server: AnyServer,
        workers: Sequence[Worker],
        queue: EventQueue,
        durations: Durations,
        network: NetworkState | None,
        trace: bool,
    ) -> None:
        self.server, self.queue, self.clock = server, queue, queue.clock
        self.durations, self.network = durations, network
        self.actors = [Actor(k, worker) for k, worker in enumerate(workers)]
        self.num_events = 0
        self.waiting: dict[int, tuple[Pull, float]] = {}
        self._seen = -1  # `server.progress` at the last retry of the waiting pulls
        self.computing = [0.0] * len(workers)
        self.waited = [0.0] * len(workers)
        self.refused = 0
        self.trace: list[Event] | None = [] if trace else None

    def begin(self, outages: Sequence[Outage]) -> None:
        """Schedules the outages, registers all workers, and handles their first requests."""
        now, by_number = self.clock(), {actor.worker.number: actor for actor in self.actors}
        for outage in outages:
            self.queue.at(now + outage.virtual_seconds, self.fail, by_number[outage.worker], outage)
        self.queue.at(now + self.server.lease / 4, self.renew_leases)
        connections = attach(self.server, [actor.worker for actor in self.actors])
        for actor, connection in zip(self.actors, connections, strict=True):
            actor.connection, actor.run = connection, actor.worker.run()
        for actor in self.actors:
            self.drive(actor, None)

    def end(self) -> None:
        """Adds the times of unfinished computations and pulls to the measurements."""
        for actor in self.actors:
            self.stop_counting(actor)
            detach(actor.connection, actor.worker)
        for index, (_, since) in self.waiting.items():
            self.waited[index] += self.clock.virtual_seconds - since

    def renew_leases(self) -> None:
        """Renews the leases of running workers; the server evicts the others."""
        for actor in self.actors:
            if not actor.dead and actor.frozen_until is None:
                with contextlib.suppress(Evicted):  # the worker's next call will raise the error
                    self.server.heartbeat(actor.worker.number, actor.connection.incarnation)
        self.server.expire()
        self.queue.at(self.clock() + self.server.lease / 4, self.renew_leases)

    def note(self, actor: Actor, what: str, number: int) -> None:
        if self.trace is not None:
            self.trace.append(Event(self.clock.virtual_seconds, actor.worker.number, what, number))

    def later(self, when: float, handler: Callable[..., None], actor: Actor, *args: Any) -> None:
        """Schedules ``handler(actor, *args)``, unless the worker dies or restarts before."""
        self.queue.at(when, self._if_alive, actor, actor.generation, handler, args)

    def _if_alive(self, actor: Actor, generation: int, handler: Any, args: Any) -> None:
        if generation == actor.generation:
            handler(actor, *args)

    def arrival(self, direction: str, nbytes: int = 0) -> float:
        """Returns the arrival time of a message sent now, "up" to the server or "down" from it."""
        assert self.network is not None
        return self.network.arrival(direction, self.clock.virtual_seconds, nbytes)

    # A worker's requests.

    def resume(self, actor: Actor, answer: Any) -> None:
        """Passes an answer to a worker, as soon as it is not frozen."""
        if actor.frozen_until is not None:
            self.later(actor.frozen_until, self.resume, actor, answer)
            return
        self.stop_counting(actor)
        self.drive(actor, answer)

    def stop_counting(self, actor: Actor) -> None:
        """Adds the time of the worker's current computation to the measurements."""
        end, now = actor.busy_until, self.clock.virtual_seconds
        if end > 0.0:
            self.computing[actor.index] += max(0.0, (now if now < end else end) - actor.busy_since)
            actor.busy_since = actor.busy_until = 0.0

    def drive(self, actor: Actor, answer: Any) -> None:
        """Runs the worker until its next request has to wait."""
        now = self.clock.virtual_seconds
        try:
            while True:
                request = actor.run.send(answer)
                if isinstance(request, Compute):
                    count = request.num_steps
                    took = self.durations.total(actor.index, actor.steps, count)
                    actor.steps += count
                    self.num_events += 1
                    actor.busy_since, actor.busy_until = now, now + took
                    self.note(actor, "compute", count)
                    self.later(now + took, self.resume, actor, None)
                    return
                if isinstance(request, Pull):
                    if self.network is not None:
                        self.later(self.arrival("up"), self.on_pull, actor, request)
                        return
                    if (answer := self.pull(actor, request)) is None:
                        return
                elif actor.in_flight:  # from here on, the request is a Push
                    actor.next_push = request
                    return
                else:
                    ack = self.send(actor, request)
                    if request.wait and self.network is not None:
                        return
                    answer = ack if request.wait else None
        except Evicted:
            self.restart(actor)

    def pull(self, actor: Actor, request: Pull) -> Any:
        """Returns a snapshot, or records the pull as waiting and returns ``None``."""
        snapshot, now = actor.connection.try_pull(request.max_staleness), self.clock.virtual_seconds
        if snapshot is None:
            self.waiting.setdefault(actor.index, (request, now))
            return None
        if actor.index in self.waiting:
            self.waited[actor.index] += now - self.waiting.pop(actor.index)[1]
        self.num_events += 1
        self.note(actor, "pull", snapshot.version)
        return snapshot

    def on_pull(self, actor: Actor, request: Pull) -> None:
        """Answers a pull that has arrived at the server, if it need not wait."""
        try:
            snapshot = self.pull(actor, request)
        except Evicted:
            self.restart(actor)
            return
        if snapshot is not None and self.network is None:
            self.drive(actor, snapshot)
        elif snapshot is not None:
            self.later(self.arrival("down", snapshot.parcel.nbytes), self.resume, actor, snapshot)

    def answer_waiting(self) -> None:
        """Answers all waiting pulls that are allowed now, in the order of ``actors``."""
        while self.waiting and self._seen != self.server.progress:
            self._seen = self.server.progress
            for index in sorted(self.waiting):
                if index in self.waiting and self.actors[index].frozen_until is None:
                    self.on_pull(self.actors[index], self.waiting[index][0])

    # Pushes.

    def send(self, actor: Actor, request: Push) -> Ack | None:
        """Encodes and sends a push. Returns its acknowledgment only if there is no network."""
        seq, parcel = actor.connection.encode(request.update)
        self.note(actor, "send", seq)
        message = (actor.connection, seq, parcel, request.base_version)
        if self.network is None:
            return self.push(actor, *message)
        actor.in_flight = True
        for copy in range(2 if self.network.duplicates_next() else 1):
            # If a push is duplicated, the worker gets the answer to the first copy.
            answered = actor.generation if copy == 0 else None
            arrival = self.arrival("up", parcel.nbytes)
            self.queue.at(arrival, self.on_push, actor, message, answered, request.wait)
        return None

    def push(
        self, actor: Actor, connection: Connection, seq: int, parcel: Parcel, base_version: Any
    ) -> Ack:
        self.num_events += 1
        try:
            ack = connection.push(seq, parcel, base_version)
        except Evicted:
            self.note(actor, "fenced", seq)
            raise
        self.refused += not (ack.accepted or ack.duplicate)
        self.note(actor, "duplicate" if ack.duplicate else "push", seq)
        return ack

    def on_push(self, actor: Actor, message: Any, answered: int | None, waits: bool) -> None:
        """Handles a push that arrives at the server, even if its sender has died.

        The push is acknowledged only if ``answered`` is still the worker's generation. ``answered``
        is None for a duplicate.
        """
        try:
            ack = self.push(actor, *message)
        except Evicted:
            if answered == actor.generation:
                self.later(self.arrival("down"), self.restart, actor)
            return
        if answered == actor.generation:
            self.later(self.arrival("down"), self.on_ack, actor, ack, waits)

    def on_ack(self, actor: Actor, ack: Ack, waits: bool) -> None:
        if actor.frozen_until is not None:
            self.later(actor.frozen_until, self.on_ack, actor, ack, waits)
            return
        actor.in_flight = False
        if waits:
            self.resume(actor, ack)
        elif actor.next_push is not None:
            request, actor.next_push = actor.next_push, None
            self.send(actor, request)
            if not request.wait:
                self.resume(actor, None)

    # Outages.

    def fail(self, actor: Actor, outage: Outage) -> None:
        """Kills or freezes a worker."""
        recovery_time = self.clock.virtual_seconds + outage.back_after_virtual_seconds
        self.note(actor, outage.kind, actor.connection.incarnation)
        if outage.kind == "frozen":
            actor.frozen_until, actor.dead = recovery_time, recovery_time == math.inf
            self.queue.at(recovery_time, self.thaw, actor)
            return
        actor.dead = True
        actor.generation += 1
        self.stop_counting(actor)
        actor.in_flight, actor.next_push = False, None
        self.waiting.pop(actor.index, None)
        self.queue.at(recovery_time, self.restart, actor)

    def thaw(self, actor: Actor) -> None:
        actor.frozen_until = None
        self._seen = -1  # check its pull again, which may have become possible

    def restart(self, actor: Actor) -> None:
        """Restarts a worker as a new incarnation; its unsent updates are lost."""
        actor.generation += 1
        actor.dead, actor.in_flight, actor.next_push = False, False, None
        self.waiting.pop(actor.index, None)
        actor.connection = renew(actor.connection, actor.worker)
        actor.run = actor.worker.run()
        self.note(actor, "registered", actor.connection.incarnation)
        self.later(self.clock.virtual_seconds, self.resume, actor, None)
