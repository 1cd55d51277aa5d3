"""The Ray actors of workers: reserves their GPUs, and starts, monitors and restarts them.

:class:`WorkerProcess` is the actor, which trains against the parameter server. The supervisor in
``run_ray`` controls each actor through a :class:`WorkerHandle`.
"""

import dataclasses
import math
import os
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml.communicate.arrivals import Arrivals, Durations
from jdml.communicate.pace.ray_backend.server import START_SECONDS
from jdml.communicate.pace.ray_backend.server_process import on_host
from jdml.communicate.pace.ray_backend.session import import_ray, is_ready
from jdml.communicate.pace.runner import Runner, Tally, connect, detach
from jdml.communicate.pace.workers.base import Worker

POLL_SECONDS = 0.25
"""Interval in seconds at which a waiting pull checks whether the run was stopped."""
BEATS_PER_LEASE = 8
"""Heartbeats per lease, the time after which the server evicts a silent worker."""


@dataclasses.dataclass(frozen=True)
class WorkerSettings:
    """Arguments of ``run_ray`` that every worker process needs."""

    make_worker: Callable[[int], Worker]
    num_devices: int | None
    slow_down: Arrivals | np.ndarray | None
    timeout: float | None
    num_versions: float
    rehearse: bool
    seed: int


class WorkerReport(NamedTuple):
    """Progress of a worker process."""

    pid: int
    num_steps: int
    tally: Tally


class WorkerProcess:
    """Runs one worker; reporting and stopping use other threads of the process.

    Args:
      number: Worker id.
      server: A :class:`RayServer` or :class:`ShardedRayServer`.
      settings: Settings that all workers share.
      state: Result of ``Worker.state`` from which to continue.
      num_steps: Number of local steps of earlier processes of this worker.
    """

    def __init__(
        self,
        number: int,
        server: Any,
        settings: WorkerSettings,
        state: dict[str, Any] | None,
        num_steps: int,
    ) -> None:
        if settings.num_devices is not None:
            jax.config.update("jax_platforms", "cpu")
            jax.config.update("jax_num_cpu_devices", settings.num_devices)
        worker = settings.make_worker(number)
        if worker.number != number:
            raise ValueError(
                f"make_worker({number}) returned worker {worker.number}; expected a worker with "
                "the number that was passed."
            )
        worker.agree(server)  # so that a mismatch ends the run at its start
        if state is not None:
            worker.load_state(state, server.params)
        worker.num_steps = max(worker.num_steps, num_steps)
        pauses = None
        if settings.slow_down is not None:
            pauses = Durations(settings.slow_down, server.num_workers, settings.seed)
        limits = threading.Event(), settings.timeout, settings.num_versions
        self._runner = Runner(worker, server, *limits, pauses, number, POLL_SECONDS)
        self._must_rehearse = settings.rehearse

    def prepare(self) -> WorkerReport:
        """Compiles the worker's functions, if the settings ask for it."""
        if self._must_rehearse:
            self._runner.rehearse(self._runner.server.params)
        self._must_rehearse = False
        return self.report()

    def run(self) -> tuple[WorkerReport, dict[str, Any]]:
        """Runs the worker until the end of the run; returns its report and its state."""
        self.prepare()
        runner, finished = self._runner, threading.Event()
        runner.connection = connect(runner.server, runner.worker, resumed=None)

        def beat() -> None:
            """Sends heartbeats, so that long computations do not end the lease."""
            lease = runner.server.lease
            while lease < math.inf and not finished.wait(lease / BEATS_PER_LEASE):
                runner.renew_lease()

        heartbeat_thread = threading.Thread(target=beat)
        heartbeat_thread.start()
        try:
            runner.run()
        finally:
            finished.set()
            heartbeat_thread.join()
        detach(runner.connection, runner.worker)
        return self.report(), jax.tree.map(on_host, runner.worker.state())

    def stop(self) -> None:
        """Ends the run after the current local steps, whose update is still sent."""
        self._runner.stop.set()

    def report(self) -> WorkerReport:
        tally = dataclasses.replace(self._runner.tally)
        return WorkerReport(os.getpid(), self._runner.worker.num_steps, tally)


ASK_EVERY = 0.25
"""Interval in seconds between two requests for a worker's report."""


class WorkerFailed(Exception):
    """A worker process has ended or does not answer; ``cause`` is its exception or None."""

    def __init__(self, why: str, cause: BaseException | None = None) -> None:
        super().__init__(why)
        self.cause = cause


@dataclasses.dataclass
class WorkerHandle:
    """Handle of one worker, including all its restarted processes.

    The supervisor calls ``begin``, optionally ``prepare``, then ``run``, and ``poll`` until
    ``ended``. ``stop`` asks the worker to finish, while ``end`` kills its process. A restart is
    ``end``, ``begin`` and ``run``. Only ``result`` blocks, and ``poll`` when it fetches the last
    report of a worker that has raised an exception.

    Attributes:
      number: Worker id.
      server: The server.
      settings: Settings that all workers share.
      options: Ray options for the processes.
      frozen_after: Time in seconds without an answer after which a process counts as failed.
      log: Called with ``(what, who, why, pid)`` for each new process.
    """

    number: int
    server: Any
    settings: WorkerSettings
    options: Mapping[str, Any]
    frozen_after: float
    log: Callable[[str, str, str, int], None]

    def __post_init__(self) -> None:
        self._ray = import_ray()
        self.state: dict[str, Any] | None = None
        """The final state of the worker, when its run has ended."""
        self.ended = False
        self.num_steps = 0
        self._earlier = Tally()  # Times and counters of this worker's killed processes.
        self._asked = -math.inf  # The time of the last request for a report.

    def begin(self, state: dict[str, Any] | None) -> None:
        """Starts a process, which continues from ``state``."""
        actor_class = self._ray.remote(WorkerProcess).options(**self.options)
        self._actor = actor_class.remote(
            self.number, self.server, self.settings, state, self.num_steps
        )
        self._report: WorkerReport | None = None  # The latest report of the current process.
        # Ray's references to the pending results of ``report`` and ``run``.
        self._reporting: Any = None
        self._running: Any = None

    def prepare(self) -> Any:
        """Starts compilation; returns a reference to the report that the process is ready."""
        return self._actor.prepare.remote()

    def run(self) -> None:
        """Starts the run of the worker."""
        self._running = self._actor.run.remote()

    def end(self) -> None:
        """Kills the process, and keeps its last report."""
        self._earlier, self._report = self.tally, None
        self._ray.kill(self._actor)

    def stop(self) -> None:
        self._actor.stop.remote()

    @property
    def awaited(self) -> list[Any]:
        """Ray references of pending answers."""
        return [r for r in (self._running, self._reporting) if r is not None]

    def poll(self) -> None:
        """Handles answers that have arrived, and requests the next report when it is due.

        Raises:
          WorkerFailed: the process has failed.
        """
        if self.ended or self._running is None:
            return
        if is_ready(self._reporting):
            question, self._reporting = self._reporting, None
            self.record(self.result(question))
        elif self._reporting is not None and time.monotonic() - self._asked > self._patience:
            raise WorkerFailed(f"its process has not answered for {self._patience:g} s (frozen?)")
        if is_ready(self._running):
            try:
                report, self.state = self.result(self._running)
            except WorkerFailed as failed:
                if failed.cause is not None:  # the process still runs and can report its progress
                    self.record(self.result(self._actor.report.remote()))
                raise
            self.record(report)
            self.ended, self._running, self._reporting = True, None, None
        elif self._reporting is None and time.monotonic() >= self._asked + ASK_EVERY:
            self._asked = time.monotonic()
            self._reporting = self._actor.report.remote()

    def record(self, report: WorkerReport) -> None:
        """Stores the report of a process."""
        if self._report is None or self._report.pid != report.pid:
            self.log("started", f"worker {self.number}", "", report.pid)
        self._report, self.num_steps = report, report.num_steps

    @property
    def tally(self) -> Tally:
        """Times and counters, summed over all processes of this worker."""
        if self._report is None:
            return self._earlier
        earlier, current = vars(self._earlier), vars(self._report.tally)
        return Tally(**{name: earlier[name] + current[name] for name in earlier})

    @property
    def _patience(self) -> float:
        return self.frozen_after if self._report else max(self.frozen_after, START_SECONDS)

    def result(self, ref: Any) -> Any:
        """Waits up to ``START_SECONDS`` for a Ray result; raises ``WorkerFailed`` on failure."""
        errors = self._ray.exceptions
        try:
            return self._ray.get(ref, timeout=START_SECONDS)
        except errors.RayTaskError as error:
            cause = error.cause
            raise WorkerFailed(f"{type(cause).__name__}: {cause}", cause) from None
        except errors.RayError as error:
            raise WorkerFailed(_why(error)) from None


def _why(error: BaseException) -> str:
    """The reason in Ray's error message, without the table of ids and the traceback."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    table = re.compile(r"(class_name|actor_id|pid|name|namespace|ip|repr): ")
    message = [line for line in lines if not table.match(line)]
    if "creation task" in str(error):  # the last line has the constructor's error
        return message[-1]
    return f"its process ended: {' '.join(message[:3])}"[:500]


def with_gpus(
    options: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]], num_workers: int
) -> dict[str, Any]:
    """Returns a worker's Ray options, with an equal share of GPUs unless ``num_gpus`` is set.

    Args:
      options: The user's options. If they use a placement group, ``num_gpus`` is not added.
      nodes: The result of ``ray.nodes()``.
      num_workers: Number of workers.
    """
    options = dict(options)
    gpus = [int(node["Resources"].get("GPU", 0)) for node in nodes if node["Alive"]]
    strategy = options.get("scheduling_strategy")
    in_a_group = "placement_group" in options or hasattr(strategy, "placement_group")
    if any(gpus) and not in_a_group:
        options.setdefault("num_gpus", _gpus_per_worker(gpus, num_workers))
    if 0 < (options.get("num_gpus") or 0) < 1:
        # Otherwise the first worker on a GPU would reserve three quarters of its memory.
        runtime = dict(options.get("runtime_env") or {})
        variables = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", **runtime.get("env_vars", {})}
        options["runtime_env"] = runtime | {"env_vars": variables}
    return options


def _gpus_per_worker(gpus: Sequence[int], num_workers: int) -> float:
    """The most GPUs that every worker can get from one node; a fraction if there are too few."""
    for each in range(max(gpus), 0, -1):
        if sum(count // each for count in gpus) >= num_workers:
            return each
    sharing = math.ceil(num_workers / sum(gpus))
    return 10_000 // sharing / 10_000  # Ray counts resources in ten thousandths
