"""Runs with killed, frozen or lost processes continue, or the error names worker and reason."""

import os
import signal

import numpy as np
import pytest

from jdml.communicate.pace import (
    Evicted,
    NotFinite,
    PaceError,
    Rule,
    Terms,
    add,
    async_admm,
    asynchronous,
    stale_synchronous,
)
from jdml.communicate.pace.ray_backend import ray_server, run_ray
from tests.communicate.pace.problems import start
from tests.communicate.pace.ray_backend.tasks import (
    Note,
    TimedWorkers,
    poisoned_worker,
    spmd_worker,
    wrong_worker,
)
from tests.communicate.pace.ray_backend.watching import (
    check_once_each,
    give_up_only,
    happened,
    has_ended,
    notes,
    run_during,
    state_of,
)
from tests.support.waiting import PATIENCE, wait_until


def is_frozen(pid):
    return state_of(pid) == "T"


@pytest.mark.slow
def test_workers_killed_frozen_and_slow(session, tmp_path, monkeypatch):
    give_up_only(monkeypatch, is_frozen)
    bound, struck = 4, []
    rule = Rule(stale_synchronous(bound), add(0.25))
    server = ray_server(start(), rule, 3, lease=3.0, on_applied=Note(tmp_path))

    def script(until, happenings):
        def advance():
            later = server.version + 20
            until(lambda: server.version >= later)

        for who, number in [("worker 1", signal.SIGKILL), ("worker 2", signal.SIGSTOP)]:
            advance()
            struck.append(next(h.pid for h in happenings if h.who == who))
            os.kill(struck[-1], number)
        until(lambda: len(happened(happenings, "started")) == 5)
        advance()

    run = run_during(script, server, TimedWorkers([0.02, 0.005, 0.005]))  # worker 0 is slow
    assert run.restarts == {1: 1, 2: 1}
    assert sorted(happened(run.happenings, "failed")) == ["worker 1", "worker 2"]
    why = {h.who: h.why for h in run.happenings if h.what == "failed"}
    assert "its process ended" in why["worker 1"]
    assert "has not answered for 3 s" in why["worker 2"]
    assert not run.gone
    assert sorted(run.worker_states) == [0, 1, 2]
    wait_until(lambda: all(map(has_ended, struck)))
    ((_, applied),) = notes(tmp_path).items()
    check_once_each(applied)
    assert applied[-1][2] == server.version
    assert len(applied) == sum(server.staleness.values())
    assert max(staleness for *_, staleness in applied) <= bound
    server.stop()


@pytest.mark.slow
def test_shards_killed_and_frozen_are_restored(session, tmp_path, monkeypatch):
    give_up_only(monkeypatch, is_frozen)
    server = ray_server(
        start(),
        Rule(asynchronous(), add(0.5)),
        2,
        num_shards=2,
        lease=2.0,
        patience=PATIENCE,
        on_applied=Note(tmp_path),
    )
    pids = [s.place()[1] for s in server.servers]
    struck = {"server shard 0": signal.SIGKILL, "server shard 1": signal.SIGSTOP}

    def clocks():
        try:
            return np.array([s.clock(worker) for s in server.servers for worker in (0, 1)])
        except Evicted:  # the worker has not registered yet, or not again
            return np.full(4, -1)

    def script(until, happenings):
        def advance():
            """Waits until each worker has pushed three more updates to each shard."""
            later = clocks() + 3
            until(lambda: (clocks() >= later).all())

        for (who, number), pid in zip(struck.items(), pids, strict=True):
            advance()
            os.kill(pid, number)
            until(lambda who=who: who in happened(happenings, "restored"))
        advance()

    run = run_during(
        script,
        server,
        TimedWorkers([0.01, 0.01]),
        snapshot_every_seconds=0.3,
        evaluate=lambda params: None,
        evaluate_every_seconds=1.0,
    )
    assert happened(run.happenings, "lost") == happened(run.happenings, "restored") == list(struck)
    assert not run.restarts  # the processes of the workers continued, with newer incarnations
    assert sorted(run.returns) == [0, 1]
    assert min(run.returns.values()) >= 2  # once for each lost shard
    for pid, applied in notes(tmp_path).items():
        assert [version for _, _, version, *_ in applied] == list(
            range(applied[0][2], applied[-1][2] + 1)
        ), pid
        check_once_each(applied)
    assert run.evaluations[-1].version == server.version
    server.stop()


@pytest.mark.slow
def test_a_task_that_makes_another_worker_does_not_start(session):
    server = ray_server(start(), Rule(asynchronous(), add(0.5)), 2)
    with pytest.raises(PaceError, match=r"worker 0 could not start: .*returned worker 7"):
        run_ray(server, wrong_worker, seconds=300)
    server.stop()


@pytest.mark.slow
def test_a_worker_is_a_program_on_a_mesh_of_its_own(session):
    server = ray_server({"w": np.zeros(3, np.float32)}, Rule(asynchronous(), add()), 1)
    run = run_ray(
        server,
        spmd_worker,
        num_versions=100,
        num_devices=2,
        evaluate=lambda params: np.abs(params["w"] - [1, -2, 3]).max(),
    )
    assert run.evaluations[0].value == 3
    assert run.evaluations[-1].value < 0.2
    # Another run continues with the workers' states.
    again = run_ray(
        server, spmd_worker, num_versions=110, num_devices=2, worker_states=run.worker_states
    )
    assert again.worker_states[0]["num_steps"] >= 110
    assert server.version >= 110
    server.stop()


@pytest.mark.slow
def test_a_nan_ends_the_run_without_a_restart(session):
    server = ray_server(start(), async_admm(2, 1), 2)
    with pytest.raises(NotFinite, match="worker 1 is not finite"):
        run_ray(server, poisoned_worker, num_versions=10, num_devices=1, on_failure="restart")
    assert server.version == 3
    assert np.isfinite(server.params["w"]).all()
    with pytest.raises(ValueError, match=r"rho=3.0, but .* rho=2.0"):
        server.agree(0, Terms(rho=3.0))
    server.stop()
