"""Supervises asynchronous training on Ray, and replaces failed workers and parameter servers."""

import copy
import dataclasses
import math
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import numpy as np

from jdml._checks import check_number
from jdml.communicate.arrivals import Arrivals
from jdml.communicate.pace.errors import Closed, NotFinite, PaceError, StaleTimeout, Unreachable
from jdml.communicate.pace.failures import FailurePolicy, OnFailure
from jdml.communicate.pace.ray_backend.server import START_SECONDS, RayServer, ShardedRayServer
from jdml.communicate.pace.ray_backend.server_monitor import ServerMonitor
from jdml.communicate.pace.ray_backend.session import ray_in_session
from jdml.communicate.pace.ray_backend.worker_handle import (
    WorkerFailed,
    WorkerHandle,
    WorkerSettings,
    with_gpus,
)
from jdml.communicate.pace.runner import WallEvaluation, WallRun, columns_of
from jdml.communicate.pace.workers.base import Worker

TICK = 0.05  # seconds that the supervisor waits between polls, at most


class Happening(NamedTuple):
    """A start or failure of a process during the run.

    Attributes:
      wall_seconds: Time since the start of the run.
      what: ``started``, ``failed`` (the process died, raised an error or does not answer) or
        ``gone`` (it is not restarted); for a server also ``lost`` and ``restored``.
      who: ``worker 3`` or ``server shard 1``.
      why: The reason, as text.
      pid: Process id, for ``started``.
    """

    wall_seconds: float
    what: Literal["started", "failed", "gone", "lost", "restored"]
    who: str
    why: str = ""
    pid: int | None = None


@dataclasses.dataclass(frozen=True)
class RayRun(WallRun):
    """Measurements of a run. For a process that died, they are those of its last report.

    Attributes:
      happenings: Starts and failures of processes, in order.
      worker_states: Results of ``Worker.state``, by worker number, for the workers that were
        running at the end. Pass them to a later run to continue.
    """

    happenings: list[Happening]
    worker_states: dict[int, dict[str, Any]]


def run_ray(
    server: Any,
    make_worker: Callable[[int], Worker],
    *,
    seconds: float = math.inf,
    num_versions: float = math.inf,
    num_devices: int | None = None,
    slow_down: Arrivals | np.ndarray | None = None,
    evaluate: Callable[[Any], Any] | None = None,
    evaluate_every_seconds: float = math.inf,
    timeout: float | None = None,
    on_failure: OnFailure = "restart",
    max_restarts: int = 3,
    snapshot_every_seconds: float = 10.0,
    worker_states: Mapping[int, dict[str, Any]] | None = None,
    worker_options: Mapping[str, Any] | None = None,
    rehearse: bool = True,
    grace_seconds: float = 60.0,
    seed: int = 0,
    stop: threading.Event | None = None,
    on_happening: Callable[[Happening], None] | None = None,
) -> RayRun:
    """Runs asynchronous training with one process per worker, until a time or version limit.

    Each worker process has its own JAX runtime, and can run an SPMD program on its own mesh. Failed
    processes are replaced while the others continue:

    - A worker fails if it dies, raises an error, or does not answer for as long as the server's
      lease. It is evicted, so that no other worker waits for it. Depending on ``on_failure`` it is
      restarted as a new incarnation, which continues from its count of local steps. Updates that it
      had not pushed and the state of its optimizer are lost.
    - A server that dies or does not answer is restarted by Ray from its last snapshot. All workers
      then register as new incarnations. The updates of this shard since the snapshot are lost.

    Bytes sent: for each push and pull see :class:`RayServer`. Every ``snapshot_every_seconds`` the
    whole state of the server is sent to this process.

    The arguments that are not listed here are those of :func:`run_threads`.

    Args:
      server: From :func:`ray_server`; it keeps running after the run.
      make_worker: ``number -> Worker`` for 0, 1, …, called in the worker's process.
      num_devices: Number of simulated CPU devices in each worker process; with ``None`` JAX uses
        the available devices.
      snapshot_every_seconds: Interval > 0 between two snapshots of the server.
      worker_states: ``worker_states`` of an earlier run, to continue from.
      worker_options: Options for Ray's ``.options``, such as ``{"num_cpus": 4, "num_gpus": 1}``. By
        default a worker reserves no CPUs, and without ``num_devices`` an equal share of the
        cluster's GPUs, if it has any. Workers that share a GPU allocate its memory on demand.
      grace_seconds: Time that a worker may take to stop at the end before it is killed.
      stop: An event that ends the run when it is set.
      on_happening: Called in this process with every :class:`Happening`.

    Raises:
      ImportError: Ray is not installed.
      ValueError: there is no limit or no Ray session, or the server is not from :func:`ray_server`.
      PaceError: a worker or a server failed permanently; names it and the reason.
      NotFinite, StaleTimeout: as in :func:`run_threads`.
    """
    ray = ray_in_session()
    if not isinstance(server, RayServer | ShardedRayServer):
        raise ValueError(
            f"run_ray: expected a server made by ray_server(...), got {type(server).__name__}. For "
            "a server in this process, use run_threads."
        )
    if min(seconds, num_versions) == math.inf:
        raise ValueError("run_ray: the run would never end; pass seconds or num_versions.")
    for name, value in (("evaluate", evaluate_every_seconds), ("snapshot", snapshot_every_seconds)):
        check_number("run_ray", f"{name}_every_seconds", value, above=0, most=math.inf)
    policy = FailurePolicy("run_ray", on_failure, max_restarts)
    settings = WorkerSettings(
        make_worker, num_devices, slow_down, timeout, num_versions, rehearse, seed
    )
    options = worker_options or {}
    if num_devices is None:
        options = with_gpus(options, ray.nodes(), server.num_workers)
    run = _Supervisor(server, settings, policy, evaluate, on_happening)
    try:
        run.start(dict(worker_states or {}), options, snapshot_every_seconds)
        run.work(seconds, evaluate_every_seconds, stop)
        return run.end(grace_seconds)
    finally:
        for worker in run.workers:
            worker.end()


@dataclasses.dataclass
class _Supervisor:
    """The supervisor of a run, in the process that called :func:`run_ray`.

    ``run_ray`` calls ``start``, ``work`` and ``end`` in this order. The last two repeatedly call
    ``wait``, which polls the servers and workers and handles their failures.

    Attributes:
      monitors: One per server shard; it takes snapshots and restores the shard after a failure.
      num_restored: The number of server restores seen so far, for detecting a new one.
      to_evict: Maps each worker whose eviction the server has not yet confirmed to the reason.
      began: The origin of ``now``. It is reset after compilation and the first evaluation.
      impatient: A client of the server that raises instead of waiting for it to come back.
    """

    server: Any
    settings: WorkerSettings
    policy: FailurePolicy
    evaluate: Callable[[Any], Any] | None
    on_happening: Callable[[Happening], None] | None

    def __post_init__(self) -> None:
        self.ray = ray_in_session()
        self.workers: list[WorkerHandle] = []
        self.monitors: list[ServerMonitor] = []
        self.evaluations: list[WallEvaluation] = []
        self.happenings: list[Happening] = []
        self.num_restored = 0
        self.to_evict: dict[int, str] = {}
        self.began = time.monotonic()
        # This process must not block on a failed server, because it has to restore the server.
        self.impatient = _impatient(self.server)

    @property
    def now(self) -> float:
        return time.monotonic() - self.began

    @property
    def present(self) -> list[WorkerHandle]:
        """The workers that have not been removed from the run."""
        return [worker for worker in self.workers if worker.number not in self.policy.gone]

    def start(self, states: dict[int, Any], options: Mapping[str, Any], every: float) -> None:
        """Starts all processes and waits until they are ready; ``every`` is the snapshot period."""
        # A process that does not answer for this many seconds counts as failed.
        frozen_after = self.server.lease if self.server.lease < math.inf else START_SECONDS
        shards = getattr(self.server, "servers", [self.server])
        options = {"num_cpus": 0, "max_restarts": 0, "max_concurrency": 4, **options}
        for k in range(self.server.num_workers):
            worker = WorkerHandle(k, self.server, self.settings, options, frozen_after, self.record)
            worker.begin(states.get(k))
            self.workers.append(worker)
        for worker, ready in [(worker, worker.prepare()) for worker in self.workers]:
            try:
                worker.record(worker.result(ready))
            except WorkerFailed as failed:
                raise PaceError(
                    f"worker {worker.number} could not start: {failed}"
                ) from failed.cause
        self.monitors = [ServerMonitor(shard, every, frozen_after, self.record) for shard in shards]
        self.began = time.monotonic()

    def work(self, seconds: float, every: float, stop: threading.Event | None) -> None:
        """Supervises the processes until a limit is reached; ``every`` is the evaluation period."""
        self.record_evaluation()
        self.began = time.monotonic()
        for worker in self.workers:
            worker.run()
        next_evaluation = every
        while self.now < seconds and self.version < self.settings.num_versions:
            self.wait()
            if stop is not None and stop.is_set():
                return
            if any(worker.ended for worker in self.present):
                return  # the worker has seen the last version
            if self.now >= next_evaluation and self.record_evaluation():
                # Skip the evaluation times that have already passed.
                next_evaluation += every * max(1, math.ceil((self.now - next_evaluation) / every))

    def end(self, grace_seconds: float) -> RayRun:
        """Stops the workers, waits for them, and returns the result."""
        for worker in self.present:
            worker.stop()
        deadline = time.monotonic() + grace_seconds
        while any(not worker.ended for worker in self.present) and time.monotonic() < deadline:
            self.wait(ending=True)
        for worker in self.present:
            if not worker.ended:
                self.leave_out(
                    worker, f"it did not stop within {grace_seconds:g} s of the run's end"
                )
        wall_seconds = self.now
        while not self.record_evaluation(wall_seconds) and time.monotonic() < deadline:
            self.wait(ending=True)
        return RayRun(
            wall_seconds=wall_seconds,
            evaluations=self.evaluations,
            **columns_of({worker.number: worker.tally for worker in self.workers}),
            restarts=dict(self.policy.restarts),
            gone=self.policy.gone,
            happenings=self.happenings,
            worker_states={w.number: w.state for w in self.workers if w.state is not None},
        )

    # One iteration of the loop.

    def wait(self, *, ending: bool = False) -> None:
        """Waits a short time for reports and failures, and handles them."""
        awaited = [ref for monitor in self.monitors for ref in monitor.awaited]
        awaited += [ref for worker in self.present for ref in worker.awaited]
        if awaited:
            self.ray.wait(awaited, num_returns=1, timeout=TICK)
        else:
            time.sleep(TICK)
        for monitor in self.monitors:
            monitor.poll()
        restored = sum(monitor.num_restored for monitor in self.monitors)
        if restored > self.num_restored:
            # A restored server still has members that were evicted after its snapshot.
            self.num_restored, self.to_evict = restored, dict(self.policy.gone)
        for worker in self.present:
            try:
                worker.poll()
            except WorkerFailed as failed:
                self.handle_failure(worker, failed, ending)
        self.evict_all()

    def handle_failure(self, worker: WorkerHandle, failed: WorkerFailed, ending: bool) -> None:
        """Restarts a failed worker, continues without it, or raises to end the run."""
        if isinstance(failed.cause, NotFinite):
            raise failed.cause
        if isinstance(failed.cause, Closed) and ending:
            self.leave_out(worker, str(failed))
            return
        if isinstance(failed.cause, Closed | StaleTimeout | Unreachable) and not ending:
            raise failed.cause
        number = worker.number
        why = f"worker {number} failed after {worker.num_steps} local steps: {failed}"
        self.record("failed", f"worker {number}", str(failed))
        # Workers are not restarted once the run is over.
        if ending or not self.policy.grant_restart(number, why, failed.cause):
            self.leave_out(worker, why)
            if not ending:
                self.policy.check_workers_left(len(self.workers))
            return
        worker.end()
        self.to_evict[number] = why
        self.evict_all()
        # No eviction is pending any more, because the new incarnation replaces the old one.
        self.to_evict.pop(number, None)
        worker.begin(None)
        worker.run()

    def leave_out(self, worker: WorkerHandle, why: str) -> None:
        """Kills a worker's process and removes the worker from the run permanently."""
        worker.end()
        self.policy.gone[worker.number] = self.to_evict[worker.number] = why
        self.record("gone", f"worker {worker.number}", why)

    def evict_all(self) -> None:
        """Evicts failed workers; an eviction stays pending while a server is unreachable."""
        for number, why in list(self.to_evict.items()):
            try:
                self.impatient.evict(number, why)
            except Unreachable, Closed:
                continue
            del self.to_evict[number]

    def record_evaluation(self, at: float | None = None) -> bool:
        """Calls ``evaluate``; returns ``False`` if the server is not available."""
        if self.evaluate is None:
            return True
        try:
            version, params = self.impatient.version, self.impatient.params
        except Unreachable:
            return False
        # Unless `at` gives a time, the first evaluation is recorded at time 0.
        now = (self.now if self.workers and self.evaluations else 0.0) if at is None else at
        self.evaluations.append(WallEvaluation(now, version, self.evaluate(params)))
        return True

    @property
    def version(self) -> int:
        """The lowest version of all servers, as last reported."""
        return min(monitor.version for monitor in self.monitors)

    def record(self, what: Any, who: str, why: str, pid: int | None = None) -> None:
        happening = Happening(self.now, what, who, why, pid)
        self.happenings.append(happening)
        if self.on_happening is not None:
            self.on_happening(happening)


def _impatient(server: Any) -> Any:
    """A copy of the client whose calls fail immediately instead of waiting for the server."""
    server = copy.copy(server)
    if isinstance(server, ShardedRayServer):
        server._pool, server.servers = None, [_impatient(shard) for shard in server.servers]
        return server
    server.patience, server.call_seconds = 0.0, min(server.call_seconds, 10.0)
    return server
