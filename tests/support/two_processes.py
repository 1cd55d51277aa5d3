"""Runs a script in two real processes, whose numbers differ from the coordinator's."""

import subprocess
import sys

from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED


def launch(script, folder):
    """Returns the output of both processes."""
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", *RENUMBERED]
    done = subprocess.run(
        [*command, script, folder],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=1200,  # only against a hang
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr
