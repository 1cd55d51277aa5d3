"""A process that has stopped responding is named before JAX ends the job."""

import threading
import time

import pytest

from jdml.runtime import watchdog
from jdml.runtime.watchdog import name_silent_processes
from tests.support.waiting import PATIENCE, wait_until

SECONDS = 0.04


def client(answer):
    class Client:
        calls = 0

        def key_value_dir_get(self, prefix):
            self.calls += 1
            return list(answer(prefix, self.calls).items())

    return Client()


def one_reports(prefix, calls):
    return {f"{prefix}0": f"7 step 6\n{calls}", f"{prefix}1": "7 step 6\n9"}


def both_report(prefix, calls):
    if calls > 5:
        failure(prefix, calls)
    return {f"{prefix}0": f"7 step 6\n{calls}", f"{prefix}1": f"7 step 6\n{calls}"}


def no_answer(prefix, calls):
    threading.Event().wait()


def failure(prefix, calls):
    raise RuntimeError("the coordinator has ended")


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (one_reports, "process 1 of 2 has stopped responding: the last operation that it started"),
        (no_answer, "process 0 of 2 has stopped responding, while process 0 is at 'step 6'"),
        (both_report, ""),
        (failure, ""),
    ],
)
def test_who_stopped_responding_is_named_once(answer, said, monkeypatch, capsys):
    monkeypatch.setattr(watchdog, "_now", (7, "step 6", time.monotonic() - SECONDS, True))
    if answer is not no_answer:  # an answer that comes is never too late
        within = watchdog._answer
        monkeypatch.setattr(watchdog, "_answer", lambda ask, seconds: within(ask, PATIENCE))
    name_silent_processes(client(answer), 0, 2, SECONDS)
    wait_until(lambda: "jdml silence" not in [thread.name for thread in threading.enumerate()])
    printed = capsys.readouterr().err
    assert printed.startswith(said) if said else not printed
    assert printed.count("\n") == bool(said)
