"""Failures in threads: the error messages, the end of waits, and the applied updates."""

import threading
import time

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
from tests.support.waiting import PATIENCE, wait_until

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
    """Worker 1 hangs in its first step until it is released; the others begin when it hangs."""

    def __init__(self):
        super().__init__(K, noise=0.1)
        self.let_go, self.hung = threading.Event(), threading.Event()

    def step(self, worker, params, state, index, towards=None):
        if worker == 1:
            self.hung.set()
            self.let_go.wait()
        assert self.hung.wait(PATIENCE)
        return super().step(worker, params, state, index, towards)


@pytest.fixture
def hanging(monkeypatch):
    """A task that hangs. A run's time of grace applies only to the thread that it holds."""
    join = threading.Thread.join

    def patiently(thread, timeout=None):
        join(thread, timeout if thread.name == "worker 1" else PATIENCE)

    monkeypatch.setattr(threading.Thread, "join", patiently)
    task = Hanging()
    yield task
    task.let_go.set()
    wait_until(lambda: "worker 1" not in [thread.name for thread in threading.enumerate()])


class Clock:
    """A server's clock that stands still, except in ``outlast_the_lease``."""

    def __init__(self):
        self.seconds = 0.0

    def __call__(self):
        return self.seconds

    def outlast_the_lease(self, server, renewed):
        """Advances in two parts, and waits after each until these workers' leases are renewed."""
        for _ in range(2):
            self.seconds += 0.6 * server.lease
            wait_until(lambda: all(server.members()[k].silent == 0 for k in renewed))


def serve(rule, task, num_workers=K, **options):
    """``(server, workers, applied updates)``."""
    applied = []
    server = Server(start(), rule, num_workers, on_applied=applied.append, **options)
    return server, sgd_workers(task, num_workers), applied


def once_each(applied):
    seen = [(a.worker, a.clock) for a in applied]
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
    assert sum(a.worker == 1 for a in applied) == 5
    assert once_each(applied)


def test_a_run_without_anybody_left_ends():
    class AllFail(Quadratic):
        def step(self, *args, **options):
            raise RuntimeError("no")

    server, workers, _ = serve(Rule(asynchronous(), add()), AllFail(K))
    with pytest.raises(PaceError, match=r"no worker is left: .*worker 2"):
        run_threads(server, workers, seconds=PATIENCE, on_failure="evict")


def test_the_failed_returns_as_a_newer_incarnation():
    class Awaited(Failing):
        def step(self, worker, params, state, index, towards=None):
            if worker != 1 and index == 5:  # so that the run cannot end before worker 1 is back
                wait_until(lambda: server.last_incarnation(1) == 2)
            return super().step(worker, params, state, index, towards)

    server, workers, applied = serve(BSP, Awaited(2))
    done = run_threads(server, workers, num_versions=20, on_failure="restart", max_restarts=2)
    assert done.restarts == {1: 2}
    assert not done.gone
    assert server.members()[1].incarnation == 2
    assert once_each(applied)
    assert [w.num_steps for w in workers if w.number == 1] == [sum(a.worker == 1 for a in applied)]


def test_too_many_failures_end_the_run():
    server, workers, _ = serve(BSP, Failing(100))
    with pytest.raises(PaceError, match=r"worker 1 .*been restarted 2 times"):
        run_threads(server, workers, seconds=PATIENCE, on_failure="restart", max_restarts=2)


def test_a_lease_frees_the_others_and_the_late_worker_returns():
    clock = Clock()

    class Late(Quadratic):
        def step(self, worker, params, state, index, towards=None):
            if (worker, index, clock()) == (1, 5, 0):
                clock.outlast_the_lease(server, renewed=[0, 2])
                wait_until(lambda: server.version >= 10)
            if worker != 1 and index == 10:  # so that the run cannot end before worker 1 is back
                wait_until(lambda: server.last_incarnation(1) == 1)
            return super().step(worker, params, state, index, towards)

    server, workers, applied = serve(BSP, Late(K), lease=0.2, now=clock)
    done = run_threads(server, workers, num_versions=20, rehearse=False)
    assert done.returns == {1: 1}
    assert not done.restarts
    assert not done.gone
    assert server.members()[1].incarnation == 1
    mine = [a.clock for a in applied if a.worker == 1]
    assert 4 in mine
    assert 5 not in mine, "what an evicted worker had computed is not applied"
    assert len(mine) > 10, "it takes part again"
    assert max(a.staleness for a in applied) == 0
    assert once_each(applied)


def test_a_heartbeat_keeps_a_slow_worker_in():
    clock = Clock()

    class Slow(Quadratic):
        def step(self, worker, *args, **options):
            if worker == 1:
                clock.outlast_the_lease(server, renewed=range(K))
            return super().step(worker, *args, **options)

    server, workers, applied = serve(BSP, Slow(K), lease=0.2, now=clock)
    done = run_threads(server, workers, num_versions=2, heartbeat=True, rehearse=False)
    assert not done.returns
    assert len(applied) == 2 * K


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
    assert sum(a.worker == 1 for a in applied) == 5
    assert once_each(applied)


def test_who_waits_too_long_says_for_whom(hanging):
    server, workers, _ = serve(BSP, hanging, num_workers=2)
    with pytest.raises(StaleTimeout, match=r"worker 0 waited 0.1 s: .* 1 of 2 .*: \[1\]"):
        run_threads(server, workers, num_versions=20, timeout=0.1, grace_seconds=0, rehearse=False)


def test_the_others_go_on_beside_a_thread_that_hangs_and_it_is_named(hanging):
    server, workers, _ = serve(Rule(asynchronous(), add(1 / K)), hanging)
    with pytest.raises(PaceError, match=r"workers \[1\] have not stopped 0.1 s"):
        run_threads(server, workers, num_versions=20, grace_seconds=0.1, rehearse=False)
    assert server.version >= 20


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
        run_threads(server, workers, seconds=PATIENCE)
