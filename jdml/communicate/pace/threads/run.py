"""Runs a parameter server and its workers in one process, with a thread for each worker.

Each thread computes on its own device, and waits for others in Python, not inside a compiled
program. The threads are not daemon threads, because a thread that runs JAX while the interpreter
exits would crash the process. An event tells them to stop.
"""

import contextlib
import itertools
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np

from jdml._checks import check_number
from jdml.communicate.arrivals import Arrivals, Durations
from jdml.communicate.pace.errors import Closed, Evicted, NotFinite, PaceError, StaleTimeout
from jdml.communicate.pace.failures import FailurePolicy, OnFailure
from jdml.communicate.pace.runner import (
    Runner,
    WallEvaluation,
    WallRun,
    attach,
    columns_of,
    detach,
    evaluation_times,
    renew,
)
from jdml.communicate.pace.sharded import AnyServer
from jdml.communicate.pace.virtual.clock import VirtualClock
from jdml.communicate.pace.workers.base import Worker


def run_threads(
    server: AnyServer,
    workers: Sequence[Worker],
    *,
    seconds: float = math.inf,
    num_versions: float = math.inf,
    devices: Sequence[jax.Device | None] | None = None,
    slow_down: Arrivals | np.ndarray | None = None,
    evaluate: Callable[[Any], Any] | None = None,
    evaluate_every_seconds: float = math.inf,
    timeout: float | None = None,
    heartbeat: bool = False,
    on_failure: OnFailure = "end",
    max_restarts: int = 3,
    rehearse: bool = True,
    grace_seconds: float = 60.0,
    seed: int = 0,
) -> WallRun:
    """Runs asynchronous training with a thread for each worker, until a time or version limit.

    When it returns, all threads have ended and all computed updates have been pushed. Pass the same
    server and workers to another call to continue. Ctrl-C ends a run in the same way, and then
    raises ``KeyboardInterrupt``.

    Workers get the parameters as read-only arrays without a copy, so a task must not donate them.

    Args:
      server: The server; its ``now`` must be a real clock. With a finite lease, other workers do
        not wait for one that hangs. The lease must be longer than a worker computes between two
        calls, unless ``heartbeat`` is set.
      workers: The workers, as many as the server expects. A worker can use several devices if its
        task computes on its own mesh.
      seconds: Time limit of the run; steps in progress are completed.
      num_versions: The run stops when the server reaches this version. In asynchronous training, it
        may end a few versions later, because updates that are being computed are still applied.
      devices: Worker k computes on ``devices[k % len(devices)]`` by default. An entry ``None``
        leaves the choice to the task. The default is ``jax.local_devices()``.
      slow_down: Artificial delay of each local step in seconds: an :data:`Arrivals`, or floats
        ``[num_steps, num_workers]``. Column k belongs to the k-th worker.
      evaluate: ``params -> value``, called in the caller's thread before the start, at the end and
        every ``evaluate_every_seconds``.
      evaluate_every_seconds: > 0.
      timeout: Time in seconds that a worker may wait for others; the run then ends with
        `StaleTimeout`. ``None`` for no limit.
      heartbeat: Whether to renew the leases of workers while they compute, so that no running
        worker is evicted.
      on_failure: What to do if a worker raises an error: ``"end"`` the run, ``"evict"`` the worker
        and continue, or ``"restart"`` it as a new incarnation that continues from its counters.
      max_restarts: Largest number of restarts per worker.
      rehearse: Whether each worker first takes two local steps whose results are discarded, so that
        compilation is not included in the measured time.
      grace_seconds: Time that a worker may take to stop at the end.
      seed: Random seed for ``slow_down``.

    Raises:
      ValueError: there is no limit, the number of workers is wrong, two workers have the same
        number, workers and rule do not match, or the server uses a simulated clock.
      NotFinite: an update has NaN or infinite values, with any ``on_failure``.
      PaceError: a worker failed or does not stop; names the worker and the reason.
      StaleTimeout: a worker waited longer than ``timeout``; names the workers it waited for.
    """
    if min(seconds, num_versions) == math.inf:
        raise ValueError("run_threads: the run would never end; pass seconds or num_versions.")
    if isinstance(server.now, VirtualClock):
        raise ValueError(
            "run_threads: the server uses virtual time; create it without now=VirtualClock()."
        )
    every = evaluate_every_seconds
    check_number("run_threads", "evaluate_every_seconds", every, above=0, most=math.inf)
    worker_devices = list(jax.local_devices() if devices is None else devices)
    if not worker_devices:
        raise ValueError("run_threads(devices=[]): expected at least one device, or None.")
    policy = FailurePolicy("run_threads", on_failure, max_restarts)
    pauses = None if slow_down is None else Durations(slow_down, len(workers), seed)
    stop = threading.Event()
    runners = [
        Runner(worker, server, stop, timeout, num_versions, pauses, column)
        for column, worker in enumerate(workers)
    ]
    for runner, connection in zip(runners, attach(server, workers), strict=True):
        runner.connection = connection
    threads = _Threads(server, runners, policy, stop)
    evaluations: list[WallEvaluation] = []

    def record_evaluation(wall_seconds: float) -> None:
        if evaluate is not None:
            version, params = server.version, server.params
            evaluations.append(WallEvaluation(wall_seconds, version, evaluate(params)))

    record_evaluation(0.0)
    began, elapsed = time.monotonic(), 0.0
    try:
        threads.start(worker_devices, rehearse, heartbeat)
        began = time.monotonic()
        if server.version < num_versions:  # the worker whose push reaches it sets ``stop``
            for now in evaluation_times(stop, seconds, every):
                record_evaluation(now)
                if server.version >= num_versions:
                    break
    finally:
        threads.end(grace_seconds)
        elapsed = time.monotonic() - began
    record_evaluation(elapsed)
    return WallRun(
        wall_seconds=elapsed,
        evaluations=evaluations,
        **columns_of({runner.worker.number: runner.tally for runner in runners}),
        restarts=dict(policy.restarts),
        gone=policy.gone,
    )


@dataclass
class _Threads:
    """The worker threads of a run, and the thread ``watch``, which expires leases.

    Each worker compiles its functions, releases ``_ready``, and waits for ``_go``, which
    :meth:`start` sets once all are ready. Workers then train until ``stop`` is set. The lock
    ``_recovering`` lets only one of them handle a failure at a time. The first fatal error is
    stored in ``error`` and sets ``stop``; :meth:`end` raises it in the caller's thread.
    """

    server: AnyServer
    runners: list[Runner]
    policy: FailurePolicy
    stop: threading.Event

    def __post_init__(self) -> None:
        self.threads: dict[int, threading.Thread] = {}  # by worker number
        self.watch = threading.Thread()
        self.error: BaseException | None = None
        self._ready, self._go = threading.Semaphore(0), threading.Event()
        self._recovering = threading.Lock()

    # Methods for the caller's thread.

    def start(self, devices: Sequence[jax.Device | None], rehearse: bool, heartbeat: bool) -> None:
        """Starts all threads; they begin to train when all have compiled their functions."""
        params = self.server.params if rehearse else None
        for runner, device in zip(self.runners, itertools.cycle(devices)):
            number = runner.worker.number
            self.threads[number] = threading.Thread(
                target=self._work, args=(runner, device, params), name=f"worker {number}"
            )
            self.threads[number].start()
        for _ in self.runners:
            self._ready.acquire()
        for runner in self.runners:
            runner.renew_lease()  # compilation may have taken longer than the lease
        if self.server.lease < math.inf:
            self.watch = threading.Thread(target=self._watch_leases, args=(heartbeat,))
            self.watch.start()
        self._go.set()

    def end(self, grace_seconds: float) -> None:
        """Stops the threads and waits for them; raises the error that ended the run, if any."""
        self.stop.set()
        self._go.set()
        deadline = time.monotonic() + grace_seconds
        for thread in [*self.threads.values(), self.watch]:
            if thread.ident is not None:  # None if Ctrl-C came before the thread was started
                thread.join(max(0.0, deadline - time.monotonic()))
        for runner in self.runners:
            detach(runner.connection, runner.worker)
        if self.error is not None:
            raise self.error
        if late := sorted(number for number, thread in self.threads.items() if thread.is_alive()):
            raise PaceError(
                f"workers {late} have not stopped {grace_seconds:g} s after the end of the run, "
                "because their local steps hang. Their threads keep the process alive until they "
                "return."
            )

    # Methods for the workers' threads.

    def _work(self, runner: Runner, device: jax.Device | None, params: Any) -> None:
        try:
            with contextlib.nullcontext() if device is None else jax.default_device(device):
                if params is not None:
                    # The same error will occur in the run, which handles it.
                    with contextlib.suppress(Exception):
                        runner.rehearse(params)
                self._ready.release()
                self._go.wait()
                while not self.stop.is_set() and runner.worker.number not in self.policy.gone:
                    try:
                        runner.run()
                    except Closed, NotFinite, StaleTimeout:
                        raise
                    except Exception as error:
                        with self._recovering:
                            self._recover(runner, error)
        except BaseException as error:
            self.error = self.error or error
            self.stop.set()
            self._ready.release()  # in case ``start`` still waits for this thread

    def _recover(self, runner: Runner, error: Exception) -> None:
        """Restarts a failed worker, removes it from the run, or raises to end the run."""
        number, why = runner.worker.number, str(error)
        if not isinstance(error, Evicted):  # else another incarnation has replaced it
            why = (
                f"worker {number} (incarnation {runner.connection.incarnation}) failed after "
                f"{runner.worker.num_steps} local steps: {type(error).__name__}: {error}"
            )
            self.server.evict(number, why)  # immediately, so that no other worker waits for it
            if self.policy.grant_restart(number, why, error):
                runner.connection = renew(runner.connection, runner.worker)
                return
        self.policy.gone[number] = why
        self.policy.check_workers_left(len(self.runners))

    def _watch_leases(self, heartbeat: bool) -> None:
        while not self.stop.wait(self.server.lease / 4):
            for runner in self.runners:
                if heartbeat and self.threads[runner.worker.number].is_alive():
                    runner.renew_lease()
            self.server.expire()
