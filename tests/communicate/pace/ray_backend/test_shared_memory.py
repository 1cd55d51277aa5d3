"""Shared memory between processes: read in place, not overwritten while in use, cleaned up."""

import gc
import os
import pickle
import signal
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.communicate.codecs import int8
from jdml.communicate.pace.payload import Format
from jdml.communicate.pace.ray_backend.shared_memory import (
    OnOtherMachine,
    PayloadReader,
    SharedMemory,
    Stale,
    machine,
    sweep,
)
from tests.communicate.pace.ray_backend.folders import folders_of

HERE = machine("one node")
pytestmark = pytest.mark.skipif(not HERE, reason="there is no /dev/shm here")


@pytest.fixture
def memory():
    memory = SharedMemory(HERE)
    yield memory
    memory.close()


def content(value, size=300_000):
    return {"a": np.full(size, value, np.float32), "b": np.full((3, 5), value)}


def test_what_is_taken_is_what_was_put_and_cannot_be_written(memory):
    leaves = (
        np.arange(6.0).reshape(2, 3).T,
        np.float32(3.0) * np.ones(()),
        np.zeros((0, 4)),
        np.asarray(jnp.arange(7, dtype=jnp.bfloat16)),
        np.arange(10)[::2],
        np.random.default_rng(0).standard_normal(400_001),
    )
    params = {"w": np.linspace(-1, 1, 1000, dtype=np.float32)}
    encoded = Format(params, int8()).encode((params["w"],)).content
    reader = PayloadReader(HERE)
    for tree in (leaves, content(2.0), encoded):
        location, hold = memory.put(tree)
        assert len(pickle.dumps(location)) < 2000
        taken = reader.read(location)
        assert str(taken) == str(tree)
        for x, y in zip(jax.tree.leaves(taken), jax.tree.leaves(tree), strict=True):
            assert x.dtype == y.dtype
            np.testing.assert_array_equal(x, y)
        del hold
    assert not reader.read(memory.put(content(0))[0])["a"].flags.writeable


@pytest.mark.slow
def test_a_file_is_written_again_once_nobody_reads_it(memory):
    reader = PayloadReader(HERE)
    first, hold = memory.put(content(1.0))
    taken = reader.read(first)
    part = taken["a"][5:9]  # a view keeps the whole array alive
    del taken, hold
    paths = set()
    for value in range(2, 6):
        location, hold = memory.put(content(float(value)))
        paths.add(location.path)
        np.testing.assert_array_equal(reader.read(location)["a"], value)
        del hold
    assert len(paths) == 1
    assert first.path not in paths
    np.testing.assert_array_equal(part, 1.0)
    assert reader.read(first)["b"][0, 0] == 1.0
    del part
    gc.collect()
    again = [memory.put(content(7.0))[0].path for _ in range(2)]
    assert first.path in again
    with pytest.raises(Stale):
        reader.read(first)


@pytest.mark.slow
def test_what_is_written_in_its_room_is_not_copied(memory):
    reader = PayloadReader(HERE)
    tree = content(1.0)
    for value in (2.0, 3.0):
        a, b = memory.room((tree["a"], tree["b"]))
        assert (a.shape, a.dtype, b.shape, b.dtype) == ((300_000,), np.float32, (3, 5), np.float64)
        a[:], b[:] = value, value
        location, _ = memory.put({"a": a, "b": b})
        taken = reader.read(location)
        np.testing.assert_array_equal(taken["a"], value)
        b[0, 0] = -1  # because it is the same memory
        assert taken["b"][0, 0] == -1
        assert memory.put({"a": a, "b": b})[0] == location
    # Together with arrays of another version, the data are copied.
    old = tree["b"]
    location, _hold = memory.put({"a": a, "b": old})
    assert location.path != memory.put({"a": a})[0].path
    # If the arrays are released without being stored, their file can be reused.
    path = location.path
    del taken, a, b, _hold
    gc.collect()
    rooms = [memory.room((np.zeros(10),)) for _ in range(3)]
    assert len({memory.put(room)[0].path for room in rooms}) == 3
    assert path in {memory.put(room)[0].path for room in rooms}


def test_larger_payloads_get_larger_files(memory):
    reader = PayloadReader(HERE)
    for size in (10, 1000, 100_000, 10):
        location, _hold = memory.put(content(size, size))
        np.testing.assert_array_equal(reader.read(location)["a"], np.full(size, size))


def test_where_it_cannot_be_had(memory, monkeypatch):
    location, _hold = memory.put(content(1.0))
    with pytest.raises(OnOtherMachine):
        PayloadReader(machine("another node")).read(location)
    with pytest.raises(OnOtherMachine):
        PayloadReader("").read(location._replace(machine=""))
    assert SharedMemory("").put(content(1.0)) is None
    assert SharedMemory("").room((np.zeros(3),))[0].shape == (3,)

    def full(*args):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full)
    other = SharedMemory(HERE)
    assert other.put(content(1.0)) is None
    assert other.room((np.zeros(3),))[0].shape == (3,)
    other.close()


def test_a_closed_memory_leaves_nothing(memory):
    before = folders_of(os.getpid())
    other = SharedMemory(HERE)
    location, _hold = other.put(content(4.0))
    taken = PayloadReader(HERE).read(location)
    assert len(folders_of(os.getpid()) - before) == 1
    other.close()
    assert folders_of(os.getpid()) == before
    np.testing.assert_array_equal(taken["a"], 4.0)
    with pytest.raises(Stale):
        PayloadReader(HERE).read(location)


WRITER = """
import sys, time
import numpy as np
from jdml.communicate.pace.ray_backend.shared_memory import SharedMemory, machine
import pickle
memory = SharedMemory(machine("one node"))
location, hold = memory.put({"a": np.full(300_000, 3.0)})
print(pickle.dumps(location).hex(), flush=True)
time.sleep(600)
"""


@pytest.mark.slow
def test_a_killed_writer_takes_nothing_along_and_is_swept_up():
    writer = subprocess.Popen([sys.executable, "-c", WRITER], stdout=subprocess.PIPE, text=True)
    try:
        location = pickle.loads(bytes.fromhex(writer.stdout.readline()))
        taken = PayloadReader(HERE).read(location)
        sweep()
        assert len(folders_of(writer.pid)) == 1, "its writer lives"
    finally:
        writer.send_signal(signal.SIGKILL)
        writer.communicate()
    np.testing.assert_array_equal(taken["a"], 3.0)
    sweep()
    assert not folders_of(writer.pid)
    np.testing.assert_array_equal(taken["a"], 3.0)
