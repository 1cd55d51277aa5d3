"""Discrete-event simulation of asynchronous training.

It uses the same server and workers as the other backends. Updates and messages are really computed;
only the times come from a random model. Events at the same time run in the order in which they were
scheduled, and all random numbers depend on the seed, so that runs are reproducible bit for bit.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from jdml._checks import check_number
from jdml.communicate.arrivals import Arrivals, Durations
from jdml.communicate.pace.errors import PaceError
from jdml.communicate.pace.sharded import AnyServer
from jdml.communicate.pace.virtual.clock import EventQueue, VirtualClock, VirtualSeconds
from jdml.communicate.pace.virtual.conditions import Network, NetworkState, Outage
from jdml.communicate.pace.virtual.events import Evaluation, Simulation, VirtualRun
from jdml.communicate.pace.workers.base import Worker


def simulate(
    server: AnyServer,
    workers: Sequence[Worker],
    clocks: Arrivals | np.ndarray,
    *,
    virtual_seconds: float = math.inf,
    num_versions: float = math.inf,
    num_events: float = math.inf,
    network: Network | None = None,
    outages: Sequence[Outage] = (),
    evaluate: Callable[[Any], Any] | None = None,
    evaluate_every_virtual_seconds: float = math.inf,
    seed: int = 0,
    trace: bool = False,
) -> VirtualRun:
    """Simulates asynchronous training until the first of three limits.

    Args:
      server: A new server whose ``now`` is a :class:`VirtualClock`.
      workers: The workers, as many as the server expects.
      clocks: Simulated seconds of each local step: an :data:`Arrivals`, or a recorded trace, floats
        ``[num_steps, num_workers]``. Column k belongs to the k-th worker.
      virtual_seconds: Largest simulated duration.
      num_versions: The run stops when the server reaches this version.
      num_events: The run stops after this number of events; a few more may run at the same
        simulated time.
      network: Model of transfer times; with ``None`` transfers take no time.
      outages: Failures of workers.
      evaluate: ``params -> value``, called at the start, at the end, and every
        ``evaluate_every_virtual_seconds``, before other events at the same time.
      evaluate_every_virtual_seconds: > 0.
      seed: Random seed for computing and transfer times.
      trace: Whether to store all events.

    Raises:
      ValueError: there is no limit, the number of workers is wrong, workers and rule do not match,
        or the server does not use a simulated clock.
      NotFinite: an update has NaN or infinite values.
      PaceError: there is a deadlock; names the workers that wait, and for whom.
    """
    durations, clock = Durations(clocks, len(workers), seed), server.now
    if not isinstance(clock, VirtualClock):
        raise ValueError(
            "simulate: the server measures leases in wall-clock time; create it with "
            "Server(..., now=VirtualClock())."
        )
    for outage in outages:
        if all(worker.number != outage.worker for worker in workers):
            raise ValueError(f"simulate: {outage} names a worker that does not exist.")
    if min(virtual_seconds, num_versions, num_events) == math.inf:
        raise ValueError(
            "simulate: the run would never end; pass virtual_seconds, num_versions or num_events."
        )
    every = evaluate_every_virtual_seconds
    check_number("simulate", "evaluate_every_virtual_seconds", every, above=0, most=math.inf)
    queue = EventQueue(clock)
    transfers = None if network is None else NetworkState(network, seed)
    simulation = Simulation(server, workers, queue, durations, transfers, trace)
    evaluations: list[Evaluation] = []

    def record_evaluation() -> None:
        if evaluate is not None:
            evaluations.append(Evaluation(clock(), server.version, evaluate(server.params)))

    record_evaluation()
    start = float(clock.virtual_seconds)
    simulation.begin(outages)
    next_evaluation, end = start + every, start + virtual_seconds
    limits_versions = num_versions < math.inf
    while True:
        if simulation.waiting:
            simulation.answer_waiting()
        if simulation.num_events >= num_events or (
            limits_versions and server.version >= num_versions
        ):
            break
        # The periodic renewal of leases reschedules itself, so one queued event may be a deadlock.
        if len(queue) < 2:
            _check_deadlock(simulation)
        next_event_time = queue.next_time
        while next_evaluation <= next_event_time and next_evaluation <= end:
            clock.virtual_seconds = VirtualSeconds(next_evaluation)
            record_evaluation()
            next_evaluation += every
        if next_event_time > end:
            clock.virtual_seconds = VirtualSeconds(end)
            break
        queue.run_next()
    record_evaluation()
    simulation.end()
    return VirtualRun(
        VirtualSeconds(clock.virtual_seconds - start),
        simulation.num_events,
        evaluations,
        np.array(simulation.computing),
        np.array(simulation.waited),
        simulation.refused,
        simulation.trace or [],
    )


def _check_deadlock(simulation: Simulation) -> None:
    """Raises ``PaceError`` if no event is left that could let a worker continue."""
    if simulation.queue and not simulation.queue.only(simulation.renew_leases):
        return
    clocks = {worker: member.clock for worker, member in simulation.server.members().items()}
    dead = sorted(actor.worker.number for actor in simulation.actors if actor.dead)
    if simulation.queue and clocks.keys() & dead:  # a check of the leases will evict a dead member
        return
    waiting = sorted(simulation.actors[index].worker.number for index in simulation.waiting)
    raise PaceError(
        f"simulate: deadlock at {simulation.clock():g} virtual seconds: workers {waiting} wait, "
        f"and workers {dead} are permanently killed or frozen. Members and their clocks: "
        f"{clocks}. With a finite lease, the server evicts lost workers and continues."
    )
