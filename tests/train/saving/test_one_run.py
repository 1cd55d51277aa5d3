"""Only one run may use a folder; steps without a record cause no errors."""

import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from jdml.train import Checkpointer, MetricsLog
from jdml.train.saving.checkpointer import CheckpointWarning
from jdml.train.saving.file_lock import InUseError, acquire, check_free, release

ROOT = Path(__file__).resolve().parents[3]
STATE = {"w": jax.device_put(np.ones(3, np.float32))}

CLAIM = """
import pathlib, sys, types
from importlib.util import module_from_spec, spec_from_file_location
sys.modules["jdml.train"] = types.ModuleType("train")  # importing it would take seconds
sys.modules["jdml.train"].__path__ = ["jdml/train"]
spec = spec_from_file_location("file_lock", "jdml/train/saving/file_lock.py")  # without JAX
module = module_from_spec(spec)
spec.loader.exec_module(module)
module.acquire(pathlib.Path(sys.argv[1]), "it")
print("claimed", flush=True)
input()
"""


def test_a_second_checkpointer_of_a_process_waits_for_the_save_of_the_first(tmp_path):
    with Checkpointer(tmp_path) as first, Checkpointer(tmp_path) as second:
        first.save(1, STATE)
        assert second.restore(STATE, missing_ok=True).step == 1
        first.save(2, STATE)
        second.save(3, STATE)
        with pytest.raises(ValueError, match="the step is a dict; pass its number first"):
            second.save(STATE, 4)
    assert second.steps() == [1, 2, 3]


def test_another_process_is_refused_until_the_first_has_ended(tmp_path):
    other = subprocess.Popen(
        [sys.executable, "-c", CLAIM, str(tmp_path / ".in-use")],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert other.stdout.readline() == "claimed\n"
        with pytest.raises(InUseError, match=f"in use by process {other.pid}"):
            check_free(tmp_path / ".in-use", "it")
        with Checkpointer(tmp_path) as checkpointer:  # reading is always allowed
            with pytest.raises(OSError, match=rf"in use by process {other.pid} on .* since 20"):
                checkpointer.save(1, STATE)
            other.kill()
            other.wait()
            check_free(tmp_path / ".in-use", "it")
            checkpointer.save(1, STATE, wait=True)
            # Several savers in the same process are allowed.
            with Checkpointer(tmp_path) as again:
                again.save(2, STATE, wait=True)
    finally:
        other.kill()
        other.communicate()


def test_metrics_are_claimed_too(tmp_path):
    script = CLAIM.replace("input()", "")
    command = [sys.executable, "-c", script, str(tmp_path / ".metrics.jsonl.in-use")]

    def other():
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    with MetricsLog(tmp_path / "metrics.jsonl"), MetricsLog(tmp_path / "metrics.jsonl"):
        pass  # the same process may open it twice
    with MetricsLog(tmp_path / "metrics.jsonl"):
        assert "InUseError: it is in use by process" in other().stderr
    assert other().returncode == 0


def taken(lock):
    with open(lock) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def test_claims_are_counted(tmp_path):
    lock = tmp_path / "lock"
    release(lock)  # releasing a folder that is not claimed has no effect
    acquire(lock, "it")
    acquire(lock, "it")
    release(lock)
    assert taken(lock)
    release(lock)
    assert not taken(lock)


def test_a_lock_on_smb(tmp_path, monkeypatch):
    """There a locked file cannot be used through another descriptor, and a conflict is EACCES."""
    lock, flock, opened = tmp_path / "lock", fcntl.flock, Path.open

    def smb_flock(descriptor, how):
        try:
            flock(descriptor, how)
        except BlockingIOError:
            raise OSError(errno.EACCES, "Permission denied") from None

    def smb_open(path, *args, **options):
        if path.name == lock.name:
            raise OSError(errno.EACCES, "Permission denied")
        return opened(path, *args, **options)

    monkeypatch.setattr(fcntl, "flock", smb_flock)
    monkeypatch.setattr(Path, "open", smb_open)
    (tmp_path / "link").symlink_to(tmp_path)  # a second path is claimed as by another process
    acquire(lock, "it")
    with pytest.raises(InUseError, match=f"in use by process {os.getpid()} on"):
        acquire(tmp_path / "link/lock", "it")
    release(lock)


def test_a_step_without_its_record_is_reported_and_saved_again(tmp_path):
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(1, STATE, wait=True)
        checkpointer.save(2, STATE, wait=True)
    (tmp_path / "2/record/record.json").unlink()
    (tmp_path / "3").mkdir()
    with Checkpointer(tmp_path) as checkpointer:
        with pytest.warns(CheckpointWarning) as caught:
            assert checkpointer.restore(STATE).step == 1
        assert [f"step {step} in" in str(w.message) for w, step in zip(caught, (2, 3), strict=True)]
        checkpointer.save(2, STATE, wait=True)  # no second warning
        assert checkpointer.steps() == [1, 2]
        assert (tmp_path / "damaged-2/state").is_dir()
    (tmp_path / "4").mkdir()
    with (
        Checkpointer(tmp_path) as checkpointer,
        pytest.warns(CheckpointWarning, match="step 4 in .*its record is missing"),
    ):
        checkpointer.save(4, STATE, wait=True)  # this also warns if the run has not restored a step
    assert checkpointer.steps() == [1, 2, 4]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lr[1e-4]", "a**b?", "ä #1%20{x}|y"])
def test_a_folder_may_have_characters_of_patterns_and_urls(tmp_path, name):
    state = STATE | {"key": jax.random.key(1)}
    with Checkpointer(tmp_path / name, keep=1) as checkpointer:
        for step in (1, 2):
            checkpointer.save(step, state, wait=True)
    with Checkpointer(tmp_path / name) as checkpointer:
        assert checkpointer.steps() == [2]
        found = checkpointer.restore(state).state
    assert (found["w"].tolist(), found["key"]) == ([1, 1, 1], state["key"])
    assert os.listdir(tmp_path) == [name]


def test_a_backslash_is_refused_before_anything_is_written(tmp_path):
    with pytest.raises(ValueError, match="backslash"):
        Checkpointer(tmp_path / "a\\b")
    assert not os.listdir(tmp_path)
