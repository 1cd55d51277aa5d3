"""A stuck process is named, but none if all processes have made equal progress."""

import subprocess
import sys

import pytest

from jdml.runtime import watchdog
from jdml.runtime.watchdog import StatusReport, complaint, limit_from_environment
from tests.support.marks import slow
from tests.support.waiting import PATIENCE


def test_the_one_that_is_behind_is_named():
    said = {0: StatusReport(7, "step 6 of a run", "1"), 1: StatusReport(6, "step 5 of a run", "1")}
    for process in (0, 1):
        text, behind = complaint(said, process, 2, 60)
        assert behind == [1]
        assert text.startswith(
            "process 1 of 2 is stuck: the last operation that it started is 'step 5 of"
        )
    assert "process 0 has been at 'step 6 of a run' for 60 s" in complaint(said, 0, 2, 60)[0]


def test_equal_progress_is_no_complaint():
    assert complaint({0: StatusReport(7, "x", "1"), 1: StatusReport(7, "x", "2")}, 0, 2, 60) == (
        "",
        [],
    )


def test_the_limit(monkeypatch):
    monkeypatch.setenv("JDML_STALL_SECONDS", "12.5")
    assert limit_from_environment() == 12.5
    monkeypatch.setenv("JDML_STALL_SECONDS", "soon")
    with pytest.raises(ValueError, match="JDML_STALL_SECONDS must be a number of seconds"):
        limit_from_environment()


LOAD = """
import importlib.util, itertools, sys, threading, time, types
spec = importlib.util.spec_from_file_location("watchdog", sys.argv[1])  # without JAX
watchdog = importlib.util.module_from_spec(spec)
spec.loader.exec_module(watchdog)
"""

SIMULATED_TIME = """
now, loops = 0.0, []

def sleep(seconds):
    global now
    now += seconds

def stand_still(seconds):
    ((look, _, over),) = loops
    over.wait = lambda pause: sleep(pause) or now > seconds
    look()

watchdog.time = time = types.SimpleNamespace(monotonic=lambda: now, sleep=sleep)
watchdog._began.wait = sleep
watchdog.run_until_exit = lambda *loop: loops.append(loop)
"""


def run(script, *arguments):
    command = [sys.executable, "-c", LOAD + script, watchdog.__file__, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)


def watched(script, *arguments):
    """Runs a script that then stands still for a simulated minute, unless the watchdog ends it."""
    return run(f"{SIMULATED_TIME}{script}stand_still(60)", *arguments)


SILENT = """
class Store(dict):
    def key_value_set(self, key, value, overwrite):
        self[key] = value
        doing, _, number = value.partition("\\n")
        self["jdml/doing/1"] = f"{doing}\\n{sys.argv[2] or number}"  # it is as far

    def key_value_dir_get(self, prefix):
        return list(self.items())

watchdog.watch(Store(), 0, 2, 2.0)
watchdog.set_status("saving step 7")
"""


@pytest.mark.parametrize(("last", "status"), [("5", 1), ("", 0), slow("left", 0)])
def test_a_process_that_repeats_no_report_is_named(last, status):
    """It was suspended in the same operation, so it is not behind."""
    done = watched(SILENT, last)
    assert done.returncode == status, done.stderr
    said = "process 1 of 2 is stuck: the last operation that it started is 'saving step 7', while"
    assert done.stderr.startswith(said) if status else not done.stderr


TOGETHER = """
class Store(dict):
    def key_value_set(self, key, value, overwrite):
        self.update({key: value, "jdml/doing/1": value})  # the other is as far

    def key_value_dir_get(self, prefix):
        return list(self.items())

watchdog.watch(Store(), 0, 2, 0.2)
watchdog.set_status("step 7 of a run", step=sys.argv[2] == "step")
"""


@pytest.mark.parametrize(("what", "status"), [("step", 1), ("work", 0)])
def test_a_step_in_which_all_stand_still_ends(what, status):
    done = watched(TOGETHER, what)
    assert done.returncode == status
    said = "all 2 processes have been at 'step 7 of a run' for 0.8 s, and none is behind"
    assert done.stderr.startswith(said) if status else not done.stderr


SLOWER = """
steps = itertools.count(1)

class Store(dict):
    def key_value_set(self, key, value, overwrite):
        self[key] = value

    def key_value_dir_get(self, prefix):
        step = min(next(steps), 6)
        return [*self.items(), ("jdml/doing/1", f"{step} step {step}\\n{time.monotonic()}")]

for _ in range(100):
    watchdog.set_status("step 100", step=True)
watchdog.watch(Store(), 0, 2, 0.2)
"""


@pytest.mark.slow
def test_a_slower_process_is_waited_for_while_it_advances():
    done = watched(SLOWER)
    assert done.stderr.startswith("process 1 of 2 is stuck")
    assert "it started is 'step 6'" in done.stderr


REPORTS = """
class Store(list):
    def key_value_set(self, key, value, overwrite):
        time.sleep(0.05)  # so that an older report could end after a newer one
        self.append(value.partition("\\n")[0].partition(" ")[2])

class OnlyWhenSet(threading.Event):
    def wait(self, timeout):  # no report is repeated, so only a new step wakes the thread
        return super().wait()

store = Store()
watchdog._began = OnlyWhenSet()
watchdog.watch(store, 0, 2, 60.0)

for number in range(50):
    watchdog.set_status(f"saving step {number}", rare=True)
    assert store[-1] == f"saving step {number}", store[-1]

for number in range(10):
    watchdog.set_status(f"step {number}")
    while store[-1] != f"step {number}":
        time.sleep(0.001)

store.clear()
began = time.monotonic()
while time.monotonic() - began < 0.5:
    watchdog.set_status("a fast step")
    time.sleep(0.0001)
assert len(store) <= (time.monotonic() - began) * watchdog.REPORTS_PER_SECOND + 2, len(store)
"""


def test_an_operation_is_reported_when_it_begins():
    done = run(REPORTS)
    assert done.returncode == 0, done.stderr
