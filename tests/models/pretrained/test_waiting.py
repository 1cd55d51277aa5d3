"""During an export, the processes wait for the first one without a time limit."""

import jax
import pytest
from etils import epath

from jdml.weight_files import staging


@pytest.mark.parametrize("process", [0, 1])
def test_all_wait_before_the_writing_and_after_the_moves(tmp_path, monkeypatch, process):
    folder, waits = epath.Path(tmp_path), []

    def barrier(name, timeout=60.0):
        waits.append((timeout, (folder / "config.json").exists()))

    monkeypatch.setattr(staging, "barrier", barrier)
    monkeypatch.setattr(jax, "process_index", lambda: process)
    staging.write_folders(staging.Contents(folder, "config.json", {"config.json": b"{}"}))
    assert waits == [(None, False), (None, process == 0)]
