"""The log's ``bytes_sent``, beside the counter of a real network interface."""

import json
import sys
from pathlib import Path

import pytest

from benchmarks.harness.namespaces import linked_workers, run_together
from tests.support.compiling import child_environment

PROGRAM = Path(__file__).with_name("logged_bytes_program.py")


@pytest.mark.slow
@pytest.mark.usefixtures("network")
def test_the_log_counts_what_crosses_the_link(tmp_path):
    environment = child_environment() | {"PYTHONPATH": str(PROGRAM.parents[2])}
    with linked_workers(2) as workers:
        program = sys.executable, str(PROGRAM), f"{workers[0].address}:5000"
        commands = [x.command(*program, str(i), str(tmp_path)) for i, x in enumerate(workers)]
        printed = run_together(commands, 300, environment)
    for results in (json.loads(text.splitlines()[-1]) for text in printed):
        for name, (logged, counted) in results.items():
            # Packets have headers, and the processes talk to the coordinator, also while they wait.
            assert logged <= counted <= 1.02 * logged + 300_000, name
