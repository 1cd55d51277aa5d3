"""Checkpoints on file systems that have no locks, cache missing files, or fail to read."""

import errno
import os
import shutil
import subprocess
import sys

import numpy as np
import pytest

from jdml.runtime import storage
from jdml.train import Checkpointer
from jdml.train.saving import folder, orbax
from tests.support.compiling import child_environment
from tests.support.two_processes import launch
from tests.support.waiting import PATIENCE

STATE = {"w": np.ones(3, np.float32)}

# Like Lustre with the mount option noflock.
NO_LOCKS = """
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/syscall.h>
#include <unistd.h>
static int refuse(void) { errno = ENOSYS; return -1; }
static int control(int file, int command, void *argument) {
  int locks = command == F_SETLK || command == F_SETLKW;
  locks |= command == F_OFD_SETLK || command == F_OFD_SETLKW;
  return locks ? refuse() : syscall(SYS_fcntl, file, command, argument);
}
int no_flock(int file, int operation) __asm__("flock");
int no_fcntl(int file, int command, void *argument) __asm__("fcntl");
int no_fcntl64(int file, int command, void *argument) __asm__("fcntl64");
int no_flock(int file, int operation) { return refuse(); }
int no_fcntl(int file, int command, void *argument) { return control(file, command, argument); }
int no_fcntl64(int file, int command, void *argument) { return control(file, command, argument); }
"""

SAVES_WITHOUT_LOCKS = """
import fcntl, sys, pytest, jdml

with pytest.raises(OSError, match="not implemented"):
    fcntl.flock(0, fcntl.LOCK_SH)
for expected in (0, 1):
    with jdml.train.Checkpointer(sys.argv[1]) as saver:
        state, _, step = saver.restore([0] * 20, missing_ok=True)
        assert state == [expected] * 20
        saver.save(step + 1, [x + 1 for x in state])
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs cc on Linux")
def test_a_file_system_without_locks_saves_and_resumes(tmp_path):
    library = tmp_path / "no_locks.so"
    build = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(build, input=NO_LOCKS, text=True, check=True)
    command = [sys.executable, "-c", SAVES_WITHOUT_LOCKS, tmp_path / "run"]
    environment = child_environment() | {"LD_PRELOAD": str(library)}
    subprocess.run(command, env=environment, check=True, timeout=PATIENCE)


ON_NFS = """
import errno, os, sys, time, jax, pytest, jdml
from jdml.train.saving import folder as folders, orbax

jdml.initialize()
folder, missing = sys.argv[1], set()
stat, open_path = os.stat, os.open

def cached_stat(path, **options):
    # An NFS client remembers a missing entry until the folder is opened.
    if str(path) in missing:
        raise FileNotFoundError(errno.ENOENT, "cached")
    try:
        return stat(path, **options)
    except FileNotFoundError:
        if os.path.dirname(path) == folder and jax.process_index() == 1:
            missing.add(str(path))
        raise

def slow_open(path, flags, *args, **options):
    if str(path) == folder:
        missing.clear()
    if flags & os.O_CREAT:
        time.sleep(0.1)
    return open_path(path, flags, *args, **options)

def fail(*_):
    raise OSError(errno.EIO, "Input/output error")

os.stat, os.open, folders.VISIBILITY_TIMEOUT = cached_stat, slow_open, 0.0
state = jdml.sharding.shard([jax.numpy.ones(2)], jdml.make_mesh({"data": -1}), jax.P())
with jdml.train.Checkpointer(folder) as saver:
    for step in (1, 2):
        saver.save(step, state, wait=True)
    assert saver.restore(state).step == 2
    if jax.process_index() == 1:
        orbax.read_arrays = fail
    with pytest.raises(OSError, match="2/state cannot be read now"):
        saver.restore(state)
    assert not saver.damaged
"""


@pytest.mark.slow
def test_two_hosts_save_on_nfs_and_both_raise_if_one_cannot_read(tmp_path):
    (script := tmp_path / "script.py").write_text(ON_NFS)
    launch(script, tmp_path / "run")


def test_an_unreadable_record_is_not_damaged(tmp_path, monkeypatch):
    def open_file(path):
        if path == folder.record_path(tmp_path, 2):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return path.open("rb")

    with Checkpointer(tmp_path) as checkpointer:
        for step in (1, 2):
            checkpointer.save(step, STATE, wait=True)
        monkeypatch.setattr(storage, "open_file", open_file)
        with pytest.raises(OSError, match="Input/output error"):
            checkpointer.restore(STATE)
        assert not checkpointer.damaged
    with pytest.raises(OSError, match="Input/output error"):
        Checkpointer(tmp_path)


def test_a_folder_that_cannot_return_an_array_is_refused_and_left_empty(tmp_path, monkeypatch):
    monkeypatch.setattr(orbax, "write_trial_array", lambda path: path.mkdir())
    with pytest.raises(OSError, match="cannot write checkpoints"):
        Checkpointer(tmp_path)
    assert not os.listdir(tmp_path)
