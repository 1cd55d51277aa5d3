"""Processes that open one folder, and checkpointers that save, at the same time."""

import subprocess
import sys

import pytest

from jdml.train import Checkpointer
from jdml.train.saving import folder
from tests.support.compiling import child_environment

TWO_CHECKPOINTERS = """
import sys
import jax, numpy as np
from jdml.sharding import initialize, make_mesh
initialize()
from jdml.train import Checkpointer

state = {"w": jax.device_put(np.ones(4), jax.NamedSharding(make_mesh({"data": 2}), jax.P()))}
with Checkpointer(f"{sys.argv[1]}/a") as a, Checkpointer(f"{sys.argv[1]}/b") as b:
    for step in range(30):
        a.save(step, state)
        b.save(step, state)
"""


def test_another_process_may_mark_the_folder_while_it_is_listed(tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "complete_steps", lambda path: folder.probe(path) or [])
    assert Checkpointer(tmp_path).latest_step() is None


@pytest.mark.slow
def test_two_checkpointers_do_not_meet_in_each_others_barriers(tmp_path):
    (program := tmp_path / "program.py").write_text(TWO_CHECKPOINTERS)
    command = [sys.executable, "-m", "jdml.launch", "-n", "2", "--", program, tmp_path]
    done = subprocess.run(
        command, env=child_environment(), capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert [Checkpointer(tmp_path / name).latest_step() for name in "ab"] == [29, 29]
