"""One process's data fails at a random step; ``data_faults_program.py`` has the checks.

To try other steps, set ``SEED``.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("data_faults_program.py")


def launch(folder, num_processes, checks):
    command = [sys.executable, "-m", "jdml", "launch", "-n", str(num_processes), "--", *RENUMBERED]
    return subprocess.run(
        [*command, PROGRAM, folder, os.environ.get("SEED", "") + checks, *checks.split()],
        cwd=PROGRAM.parents[3],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=900,  # the fault that these tests look for is a hang
    )


@pytest.mark.parametrize(
    ("num_processes", "checks"),
    [
        (2, "admm plain silence"),
        (2, "schedule int8"),
        (2, "elastic server"),
        (2, "gossip unnamed"),
        (2, "delayed means_in_every_step"),
        (2, "as_on_accelerators limits"),
        (4, "local silence"),
    ],
)
def test_the_step_before_the_fault_is_saved_and_resumes_exactly(tmp_path, num_processes, checks):
    done = launch(tmp_path, num_processes, checks)
    for name in checks.split():
        assert done.stdout.count(f"passed {name}") == num_processes, done.stderr[-6000:]
    assert done.returncode == 0


def test_different_shapes_end_a_custom_loop_of_local_steps(tmp_path):
    done = launch(tmp_path, 2, "custom_loop")
    assert done.returncode == 1
    assert "must pass the same shapes" in done.stderr
