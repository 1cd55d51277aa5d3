"""Disks that are full or read-only, from the start or during a run."""

import contextlib
import errno
import io
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from jdml.runtime import launcher
from jdml.sharding import make_mesh
from jdml.train import MetricsLog, read_metrics
from jdml.train.saving.checkpointer import Checkpointer
from tests.support.compiling import child_environment
from tests.support.one_weight import make, rows, saved_steps
from tests.support.waiting import PATIENCE

# If one read or write fails, others end after Orbax has closed its event loop, which prints a
# harmless error.
pytestmark = [
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.usefixtures("garbage_collected"),
]


def make_state(num_rows: int, seed: int = 0) -> dict[str, jax.Array]:
    """A state with ``num_rows`` × 2 kB that cannot be compressed."""
    x = np.random.default_rng(seed).normal(size=(num_rows, 512)).astype(np.float32)
    sharding = NamedSharding(make_mesh({"data": 4, "model": 2}), PartitionSpec("data"))
    return {"x": jax.device_put(x, sharding)}


@pytest.fixture
def mount(tmp_path) -> Iterator[Callable[..., Path]]:
    """Creates small file systems; skips the test if this is not permitted."""
    folders: list[Path] = []

    def make(options: str) -> Path:
        folder = tmp_path / f"disk{len(folders)}"
        folder.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(folder)]
        try:
            subprocess.run(command, check=True, capture_output=True)
        except OSError, subprocess.CalledProcessError:
            pytest.skip("a full or read-only disk needs a tmpfs, which needs root")
        folders.append(folder)
        return folder

    yield make
    for folder in folders:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def test_a_path_below_a_file_cannot_be_written(tmp_path):
    (tmp_path / "file").write_text("x")
    with pytest.raises(NotADirectoryError, match="a part of this path is a file") as caught:
        Checkpointer(tmp_path / "file/run")
    assert caught.value.filename == str(tmp_path / "file/run")


def test_a_read_only_disk_is_refused_before_training(mount):
    disk = mount("size=1m,ro")
    with pytest.raises(OSError, match="cannot write checkpoints: Read-only") as caught:
        Checkpointer(disk / "run")
    assert caught.value.errno == errno.EROFS
    assert caught.value.filename == str(disk / "run")


def test_a_disk_that_becomes_read_only_shows_when_saving(mount):
    disk = mount("size=8m")
    with Checkpointer(disk) as checkpointer:
        checkpointer.save(1, make_state(8), wait=True)
        subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
        with pytest.raises(OSError, match="step 2 was not saved: Read-only") as caught:
            checkpointer.save(2, make_state(8), wait=True)
        assert caught.value.filename == str(disk)
        subprocess.run(["mount", "-o", "remount,rw", str(disk)], check=True)
        checkpointer.save(3, make_state(8), wait=True)
        assert checkpointer.steps() == [1, 3]


def test_a_full_disk_is_refused_before_training(mount):
    disk = mount("size=1m")
    with Checkpointer(disk / "run") as checkpointer:
        checkpointer.check_room(make_state(8))
        large = jax.ShapeDtypeStruct((1000, 1000), jnp.float32)
        with pytest.raises(
            OSError, match=r"one checkpoint takes 4\.\d\d MB .*but 1\.\d\d MB are free"
        ):
            checkpointer.check_room({"a": large, "key": jax.random.key(0)})
    (disk / "filler").write_bytes(b"x" * shutil.disk_usage(disk).free)
    with pytest.raises(OSError, match="cannot write checkpoints: No space left") as caught:
        Checkpointer(disk / "run")
    assert (caught.value.errno, caught.value.filename) == (errno.ENOSPC, str(disk / "run"))
    assert not list(disk.glob("run/.probe-*"))


def first_error(check: Callable[[], None]) -> OSError:
    """The error that ``check`` raises if it is called again and again, as in a training loop."""
    for _ in range(12_000):  # the limit is only against a hang
        try:
            check()
        except OSError as error:
            return error
        time.sleep(0.05)
    pytest.fail("no error showed")


def test_a_disk_that_fills_shows_at_the_next_check_and_loses_nothing(mount):
    disk = mount("size=4m")
    state = make_state(512)
    with Checkpointer(disk / "run", keep=1) as checkpointer:
        checkpointer.save(1, state, wait=True)
        filler = disk / "filler"
        filler.write_bytes(b"x" * (shutil.disk_usage(disk).free - 300_000))
        checkpointer.save(2, state)
        error = first_error(checkpointer.check)
        assert "step 2 was not saved: No space left" in str(error)
        assert "free some space" in str(error)
        assert (error.errno, error.filename) == (errno.ENOSPC, str(disk / "run"))
        # The error is raised once, the previous checkpoint is complete, and the incomplete one is
        # removed.
        checkpointer.check()
        assert checkpointer.steps() == [1]
        assert not list((disk / "run").glob("*tmp*"))
        assert np.array_equal(checkpointer.restore(state).state["x"], state["x"])
        filler.unlink()
        checkpointer.save(3, state, wait=True)
        assert checkpointer.steps() == [3]


@pytest.mark.slow
def test_a_failed_save_shows_when_the_next_one_begins(mount):
    disk = mount("size=1m")
    state = make_state(1024)
    checkpointer = Checkpointer(disk / "run")
    checkpointer.save(1, state)
    with pytest.raises(OSError, match="step 1 was not saved: No space left"):
        checkpointer.save(2, state)
    checkpointer.save(2, state)
    with pytest.raises(OSError, match="step 2 was not saved: No space left"):
        checkpointer.close()


def fill(disk: Path) -> Path:
    with (disk / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    return disk / "filler"


def logged_steps(path: Path) -> list[int]:
    return [row["step"] for row in read_metrics(path)]


def test_a_log_keeps_whole_rows_and_catches_up(mount, caplog):
    path = (disk := mount("size=64k")) / "metrics.jsonl"
    with MetricsLog(path) as log:
        log.append({"step": 1})
        filler = fill(disk)
        for step in range(2, 500):
            log.append({"step": step})
        assert path.read_text().endswith("}\n")
        log.back_to(100)  # without room for a copy
        assert logged_steps(path) == [*range(1, 101)]
        for step in range(101, 500):
            log.append({"step": step})
        filler.unlink()
    assert logged_steps(path) == [*range(1, 500)]
    assert len(caplog.records) == 1


@pytest.mark.slow
def test_a_run_outlasts_a_full_disk_under_its_log_picture_and_output(mount, tmp_path, caplog):
    disk, folder = mount("size=64k"), tmp_path / "run"
    fill(disk)
    folder.mkdir()
    for name in "metrics.jsonl", "loss.png":
        (folder / name).symlink_to(disk / name)
    with (disk / "output").open("w") as output, contextlib.redirect_stdout(output):
        assert make(console=None).fit([rows(1)], folder, 4, save_every=2).finished
    assert saved_steps(folder) == [2, 4]
    assert [x.name.rpartition(".")[2] for x in caplog.records] == ["full_disk", "metrics_log"]


@pytest.mark.slow
def test_a_run_on_a_full_disk_keeps_its_checkpoints_and_resumes(mount, caplog):
    folder = (disk := mount("size=1m")) / "run"
    make().fit(lambda _: rows(1), folder, 2, plot=False)

    def filling(number):
        fill(disk)
        return rows(1)

    with pytest.raises(OSError, match="step 60 was not saved: No space left"):
        make().fit(filling, folder, 60, save_every=0)
    assert [x.name for x in caplog.records] == ["jdml.train.monitor.metrics_log"]
    assert saved_steps(folder) == [2]
    (disk / "filler").unlink()
    make().fit(lambda _: rows(1), folder, 60, plot=False)
    assert logged_steps(folder / "metrics.jsonl") == [*range(1, 61)]


def test_the_launcher_reads_on_when_its_output_has_no_room(mount):
    source, disk = io.BytesIO(b"line\n" * 3), mount("size=4k")
    with fill(disk).open("a") as output:
        launcher._pump(0, source, output, threading.Lock())
    assert source.read() == b""


FAILS_ALONE = """
import errno, sys, jax, numpy as np, jdml, orbax.checkpoint as ocp
from jdml.train.saving import writing

def full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")

jdml.initialize()
writing.FAILED_WAITS = 1
ocp.PyTreeCheckpointHandler.finalize = full  # which only process 0 calls
state = jdml.sharding.shard({"x": np.ones(2, np.float32)}, jdml.make_mesh({"data": 2}), jax.P())
jdml.train.Checkpointer(sys.argv[1]).save(1, state, wait=True)
"""


@pytest.mark.slow
def test_a_save_that_fails_in_one_process_ends_the_job(tmp_path):
    (script := tmp_path / "script.py").write_text(FAILS_ALONE)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", script, tmp_path / "run"]
    done = subprocess.run(
        command, env=child_environment(), capture_output=True, text=True, timeout=PATIENCE
    )
    assert done.returncode == 1
    assert "a checkpoint was not saved: No space left" in done.stderr
