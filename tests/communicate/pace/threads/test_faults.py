"""Failures in threads: the error messages, the end of waits, and the applied updates."""

import threading
import time

import numpy as np
import pytest

from jdml.communicate.pace import (
    PaceError,
    Rule,
    Server,
    SgdWorker,
    StaleTimeout,
    add,
    asynchronous,
    average,
    run_threads,
    synchronous,
)
from tests.communicate.pace.problems import Quadratic, sgd_workers, start

K = 3


class Failing(Quadratic):
    """Worker 1 raises an error in its step 5, a given number of times."""

    def __init__(self, times):
        super().__init__(K, noise=0.1)
        self.times = times

    def step(self, worker, params, state, index, towards=None):
        if worker == 1 and index == 5 and self.times:
            self.times -= 1
            raise FloatingPointError("the loss is no number")
        return super().step(worker, params, state, index, towards)


class Hanging(Quadratic):
    """Worker 1 hangs once in its step 5, for a given time or until it is released."""

    def __init__(self, seconds, others_wait=False):
        super().__init__(K, noise=0.1)
        self.seconds, self.others_wait = seconds, others_wait
        self.let_go, self.hung = threading.Event(), threading.Event()

    def step(self, worker, params, state, index, towards=None):
        if worker == 1 and index == 5 and not self.hung.is_set():
            self.hung.set()
            self.let_go.wait(self.seconds)
        elif worker != 1 and self.others_wait:  # so that the run cannot end before worker 1 hangs
            self.hung.wait(60)
        return super().step(worker, params, state, index, towards)


def serve(rule, task, **options):
    """``(server, workers, applied updates with their times)``."""
    applied = []
    server = Server(
        start(), rule, K, on_applied=lambda a: applied.append((time.monotonic(), a)), **options
    )
    return server, sgd_workers(task, K), applied


def once_each(applied):
    seen = [(a.worker, a.clock) for _, a in applied]
    return len(set(seen)) == len(seen)


BSP = Rule(synchronous(), average())


def test_a_failure_ends_the_run_with_name_and_reason():
    server, workers, _ = serve(BSP, Failing(1))
    with pytest.raises(
        PaceError, match=r"worker 1 \(incarnation 0\) failed after 5 .*FloatingPointError: the loss"
    ) as caught:
        run_threads(server, workers, num_versions=20)
    assert isinstance(caught.value.__cause__, FloatingPointError)
    assert not [t for t in threading.enumerate() if t.name.startswith("worker")]
    # The server is unchanged, so a run can continue with a newer incarnation of the failed worker.
    assert sorted(server.members()) == [0, 2]
    run_threads(server, workers, num_versions=20)
    assert server.members()[1].incarnation == 1


def test_a_run_goes_on_without_the_failed():
    server, workers, applied = serve(BSP, Failing(1))
    done = run_threads(server, workers, num_versions=20, on_failure="evict")
    assert list(done.gone) == [1]
    assert "the loss is no number" in done.gone[1]
    assert sorted(server.members()) == [0, 2]
    assert sum(a.worker == 1 for _, a in applied) == 5
    assert once_each(applied)


def test_a_run_without_anybody_left_ends():
    class AllFail(Quadratic):
        def step(self, *args, **options):
            raise RuntimeError("no")

    server, workers, _ = serve(Rule(asynchronous(), add()), AllFail(K))
    with pytest.raises(PaceError, match=r"no worker is left: .*worker 2"):
        run_threads(server, workers, seconds=20, on_failure="evict")


def test_the_failed_returns_as_a_newer_incarnation():
    server, workers, applied = serve(BSP, Failing(2))
    done = run_threads(server, workers, num_versions=20, on_failure="restart", max_restarts=2)
    assert done.restarts == {1: 2}
    assert not done.gone
    assert server.members()[1].incarnation == 2
    assert once_each(applied)
    assert [w.num_steps for w in workers if w.number == 1] == [
        sum(a.worker == 1 for _, a in applied)
    ]


def test_too_many_failures_end_the_run():
    server, workers, _ = serve(BSP, Failing(100))
    with pytest.raises(PaceError, match=r"worker 1 .*been restarted 2 times"):
        run_threads(server, workers, num_versions=20, on_failure="restart", max_restarts=2)


def test_a_lease_frees_the_others_and_the_late_worker_returns():
    """Worker 1 hangs for 3 s. The others continue after the lease, and later worker 1 returns."""
    lease = 1.0
    server, workers, applied = serve(BSP, Hanging(3.0), lease=lease)
    times = np.array([[0.01] * K])
    done = run_threads(server, workers, seconds=4.5, slow_down=times, rehearse=False)
    assert done.returns == {1: 1}
    assert not done.restarts
    assert not done.gone
    assert server.members()[1].incarnation == 1
    moments = np.array([t for t, _ in applied])
    # The others continue after the lease and at most a quarter of it until the next check. One more
    # second is allowed for a busy machine.
    assert lease < np.diff(moments).max() < 1.25 * lease + 1.0
    mine = [a.clock for _, a in applied if a.worker == 1]
    assert 4 in mine
    assert 5 not in mine, "what an evicted worker had computed is not applied"
    assert len(mine) > 10, "it takes part again"
    assert max(a.staleness for _, a in applied) == 0
    assert once_each(applied)


def test_a_heartbeat_keeps_a_slow_worker_in():
    server, workers, applied = serve(BSP, Quadratic(K), lease=1.0)
    times = np.array([[0.0, 1.6, 0.0]])
    done = run_threads(server, workers, num_versions=2, slow_down=times, heartbeat=True)
    assert not done.returns
    assert len(applied) == 2 * K
    # Without a heartbeat it is evicted. (Another worker may be too, if the machine delays it for a
    # second.)
    done = run_threads(server, workers, seconds=2.6, slow_down=times)
    assert done.returns[1] == 1


def test_a_replaced_incarnation_stays_away():
    """Another process has taken worker 1's number, and worker 1 must not replace it in turn."""

    class Replaced(Quadratic):
        def step(self, worker, params, state, index, towards=None):
            if worker == 1 and index == 5:
                server.register(1, 7)
            while worker != 1 and any(t.name == "worker 1" for t in threading.enumerate()):
                time.sleep(0.005)  # so that the run cannot end before worker 1 has gone
            return super().step(worker, params, state, index, towards)

    server, workers, applied = serve(Rule(asynchronous(), add(1 / K)), Replaced(K))
    done = run_threads(server, workers, num_versions=30, rehearse=False)
    assert list(done.gone) == [1]
    assert "7 is registered" in done.gone[1]
    assert server.members()[1].incarnation == 7
    assert sum(a.worker == 1 for _, a in applied) == 5
    assert once_each(applied)


def test_who_waits_too_long_says_for_whom():
    server, workers, _ = serve(BSP, Hanging(3.0))
    with pytest.raises(StaleTimeout, match=r"worker [02] waited 1 s: .* 1 of 3 .*: \[1\]"):
        run_threads(server, workers, num_versions=20, timeout=1.0, rehearse=False)


def test_the_others_go_on_beside_a_thread_that_hangs_and_it_is_named():
    task = Hanging(60.0, others_wait=True)
    server, workers, _ = serve(Rule(asynchronous(), add(1 / K)), task)
    with pytest.raises(PaceError, match=r"workers \[1\] have not stopped 2 s"):
        run_threads(server, workers, num_versions=20, grace_seconds=2.0, rehearse=False)
    assert server.version >= 20
    task.let_go.set()
    for thread in threading.enumerate():
        if thread.name == "worker 1":
            thread.join(10)
            assert not thread.is_alive()


def test_a_push_of_another_tree_names_the_leaf():
    class Other(Quadratic):
        def step(self, worker, *args, **options):
            update, state, loss = super().step(worker, *args, **options)
            return ({"v": update["w"]} if worker == 1 else update), state, loss

    server, workers, _ = serve(BSP, Other(K))
    with pytest.raises(PaceError, match=r"worker 1 .*missing: \['w'\], unexpected: \['v'\]"):
        run_threads(server, workers, num_versions=5)


def test_a_pipelined_push_that_fails_ends_the_run_too():
    server, _, _ = serve(Rule(asynchronous(), add(1 / K)), None)

    def push(worker, *args):
        if worker == 1:
            raise ConnectionError("the line is dead")
        return type(server).push(server, worker, *args)

    server.push = push
    workers = [SgdWorker(k, Quadratic(K), pipelined=True) for k in range(K)]
    with pytest.raises(PaceError, match=r"worker 1 .*the line is dead"):
        run_threads(server, workers, seconds=20)
