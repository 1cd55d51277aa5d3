"""A process that has stopped responding is named before JAX ends the job."""

import time

import pytest

from jdml.runtime import watchdog
from jdml.runtime.heartbeats import name_silent_processes

SECONDS = 0.8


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
    return {f"{prefix}0": f"7 step 6\n{calls}", f"{prefix}1": f"7 step 6\n{calls}"}


def no_answer(prefix, calls):
    time.sleep(SECONDS)
    return {}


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
    name_silent_processes(client(answer), 0, 2, SECONDS)
    time.sleep(2 * SECONDS)
    printed, deadline = capsys.readouterr().err, time.monotonic() + 30
    while said and not printed.endswith("\n") and time.monotonic() < deadline:  # a busy machine
        time.sleep(0.01)
        printed += capsys.readouterr().err
    assert printed.startswith(said) if said else not printed
    assert printed.count("\n") == bool(said)
