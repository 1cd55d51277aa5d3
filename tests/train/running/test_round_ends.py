"""A round waits for one message besides its exchange; ``round_ends_program.py`` has the checks."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED

PROGRAM = Path(__file__).with_name("round_ends_program.py")


@pytest.mark.slow
@pytest.mark.parametrize("num_processes", [2, 4])
def test_the_messages_at_the_end_of_a_round(tmp_path, num_processes):
    command = [sys.executable, "-m", "jdml", "launch", "-n", str(num_processes), "--", *RENUMBERED]
    done = subprocess.run(
        [*command, PROGRAM, tmp_path],
        cwd=PROGRAM.parents[3],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=900,
    )
    for name in re.findall(r"def (check_\w+)", PROGRAM.read_text()):
        assert done.stdout.count(f"passed {name}") == num_processes, done.stderr[-6000:]
    assert re.search(r"24/65  loss \S+ \(this process\)  largest \d", done.stdout)
    assert done.returncode == 0
