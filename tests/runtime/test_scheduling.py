"""The scheduling policy of CPU processes."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os, threading
from jdml.runtime.scheduling import prefer_batch_scheduling

done = threading.Event()
usual, idle, later = (threading.Thread(target=done.wait, daemon=True) for _ in range(3))
usual.start(), idle.start()
os.sched_setscheduler(idle.native_id, os.SCHED_IDLE, os.sched_param(0))
prefer_batch_scheduling()
later.start()
os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
prefer_batch_scheduling()
print(*(os.sched_getscheduler(x.native_id) for x in (usual, idle, later)), os.sched_getscheduler(0))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the policy")
@pytest.mark.parametrize("switch", ["", "0"])
def test_threads_get_the_batch_policy_unless_the_user_has_chosen(switch, monkeypatch):
    if os.sched_getscheduler(0) != os.SCHED_OTHER:
        pytest.skip("the tests run under another policy")
    monkeypatch.setenv("JDML_BATCH_SCHEDULING", switch)
    policy = os.SCHED_OTHER if switch == "0" else os.SCHED_BATCH
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    expected = [policy, os.SCHED_IDLE, policy, os.SCHED_OTHER]
    assert list(map(int, printed.split())) == expected
