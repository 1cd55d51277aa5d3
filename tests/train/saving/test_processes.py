"""Processes that are killed while saving, and processes that save one checkpoint together."""

import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from jdml.sharding import make_mesh
from jdml.train.saving.checkpointer import Checkpointer
from tests.runtime.ports import reserved_port

ROOT = Path(__file__).resolve().parents[3]

SAVE_IN_A_LOOP = """
    import sys
    import jax
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    import numpy as np
    from jax.sharding import NamedSharding, PartitionSpec
    from jdml.sharding import make_mesh
    from jdml.train.saving.checkpointer import Checkpointer

    sharding = NamedSharding(make_mesh({"data": 2}), PartitionSpec("data"))
    with Checkpointer(sys.argv[1], keep=2) as checkpointer:
        for step in range((checkpointer.latest_step() or 0) + 1, 10_000):
            arrays = [np.random.default_rng(step + i).normal(size=(64, 512)) for i in range(8)]
            state = {str(i): jax.device_put(x.astype("f4"), sharding) for i, x in enumerate(arrays)}
            checkpointer.save(step, state, data={"step": step})
"""


@pytest.mark.slow
def test_a_killed_process_leaves_a_newest_checkpoint_that_is_whole(tmp_path):
    folder = tmp_path / "run"
    sharding = NamedSharding(make_mesh({"data": 8}), PartitionSpec("data"))
    leaf = jax.ShapeDtypeStruct((64, 512), jnp.float32, sharding=sharding)
    folder.mkdir()
    newest = 0
    for pause in (0.0, 0.025):  # the second process goes on from what the first has left
        process = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(SAVE_IN_A_LOOP), str(folder)],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stderr=subprocess.DEVNULL,
        )
        try:
            deadline = time.monotonic() + 600  # only against a hang
            while not any(x.isdecimal() and int(x) >= newest + 3 for x in os.listdir(folder)):
                assert process.poll() is None, "the process that saves ended by itself"
                assert time.monotonic() < deadline, "the process that saves made no progress"
                time.sleep(0.002)
            time.sleep(pause)
        finally:
            process.send_signal(signal.SIGKILL)
            process.wait()
        with Checkpointer(folder, read_only=True) as checkpointer:
            latest = checkpointer.latest_step()
            # A CheckpointWarning would be an error here, so no step was skipped.
            state, data, step = checkpointer.restore({str(i): leaf for i in range(8)})
        assert step == latest
        assert step >= newest + 3
        assert data == {"step": step}
        for i in range(8):
            expected = np.random.default_rng(step + i).normal(size=(64, 512)).astype("f4")
            assert np.array_equal(np.asarray(state[str(i)]), expected)
        newest = step


ONE_OF_TWO = """
    import sys
    import warnings
    from typing import NamedTuple
    import jax
    folder, port, index = sys.argv[1], sys.argv[2], int(sys.argv[3])
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    jax.distributed.initialize(
        f"127.0.0.1:{port}", 2, index, coordinator_bind_address=f"127.0.0.1:{port}"
    )
    import numpy as np
    import pytest
    from jax.sharding import NamedSharding, PartitionSpec
    from jdml.sharding import make_mesh
    from jdml.train.saving.checkpointer import Checkpointer, CheckpointWarning
    from jdml.text import Batches, Corpus

    mesh = make_mesh({"data": 2, "model": 2})
    def put(x, *names):
        sharding = NamedSharding(mesh, PartitionSpec(*names))
        return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])
    def state(step):
        x = np.random.default_rng(step).normal(size=(8, 6)).astype("f4")
        return {"a": put(x, "data", "model"), "b": put(x, "model"), "c": put(x)}
    def same(got, step):
        return all(
            np.array_equal(shard.data, state(step)[name].addressable_shards[k].data)
            for name, array in got.items() for k, shard in enumerate(array.addressable_shards)
        )

    with Checkpointer(folder, {"layers": 2}, keep=2) as checkpointer:
        for step in range(4):
            checkpointer.save(step, state(step), data={"step": step})
        checkpointer.wait()
        assert checkpointer.steps() == [2, 3], checkpointer.steps()
        got = checkpointer.restore(state(0))
        assert got.step == 3 and same(got.state, 3)
        if index == 0:
            import json
            from jdml.train.saving.record import seal, unseal
            file = checkpointer.folder / "3/record/record.json"
            record = unseal(file.read_bytes())
            record["digests"]["b"] ^= 1
            file.write_text(json.dumps(seal(record)))
        from jax.experimental import multihost_utils
        multihost_utils.sync_global_devices("damaged")
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            got = checkpointer.restore(state(0))
        assert got.step == 2 and same(got.state, 2)
        assert sum(w.category is CheckpointWarning for w in caught) == 1
        checkpointer.save(3, state(7), wait=True)
        got = checkpointer.restore(state(0))
        assert got.step == 3 and same(got.state, 7)

    # The processes share the writing of a large replicated array, and of many small ones.
    large = np.random.default_rng(0).random((512, 1024), "f4")
    with Checkpointer(folder + "-shared") as checkpointer:
        for step, parts in enumerate(([large], np.split(large, 16))):
            checkpointer.save(step, [put(x) for x in parts], wait=True)
            own = checkpointer.folder / f"{step}/state/ocdbt.process_{index}/d"
            assert sum(x.stat().st_size for x in own.iterdir()) < 0.55 * large.nbytes
            got = checkpointer.restore(None).state
            assert all(np.array_equal(got[str(n)], x) for n, x in enumerate(parts))

    # Replicas that differ between the processes are an error.
    copies = [jax.device_put(np.full(2**18, index, "f4"), d) for d in jax.local_devices()]
    replicated = NamedSharding(mesh, PartitionSpec())
    differing = jax.make_array_from_single_device_arrays((2**18,), replicated, copies)
    unequal = state(0) | {"d": differing}
    with Checkpointer(folder + "-unequal") as checkpointer:
        with pytest.raises(ValueError, match="different values of 'd', which"):
            checkpointer.save(0, unequal, wait=True)
        assert not np.asarray(checkpointer.restore(unequal).state["d"]).any()

    # Inputs on the host, which differ between the processes, count as those of process 0.
    from jdml.train.saving.digest import digest_inputs
    found = digest_inputs({"own": np.arange(4.0) + index, "first": np.arange(4.0)} | state(0))
    assert found["own"] == found["first"] and found["a"] == found["b"] == found["c"], found

    # Saved by four workers, restored on two: worker j gets the mean of those of j and j + 2.
    class Feedback(NamedTuple):
        residual: dict
    debt = np.random.default_rng(9).normal(size=(4, 6)).astype("f4")
    four = Feedback({name: put(debt, ("data", "model")) for name in "abcdef"})
    two = Feedback({name: put(debt[:2], "data") for name in "abcdef"})
    with Checkpointer(folder + "-workers") as checkpointer:
        checkpointer.save(0, four, wait=True)
        for array in checkpointer.restore(two).state.residual.values():
            for shard in array.addressable_shards:
                expected = (debt[:2] + debt[2:])[shard.index] / 2
                assert np.array_equal(shard.data, expected)

    corpus = Corpus(np.arange(200, dtype=np.uint8), 256, "counting")
    for names in (("data",), (None, "data"), ("model",), ("data", "model")):
        sharding = NamedSharding(mesh, PartitionSpec(*names))
        placed = next(Batches(corpus, 4, 8, seed=1, sharding=sharding))
        plain = next(Batches(corpus, 4, 8, seed=1))
        for name, array in placed.items():
            for shard in array.addressable_shards:
                assert np.array_equal(shard.data, plain[name][shard.index]), names
    print("fine", index)
"""


@pytest.fixture
def port():
    with reserved_port() as number:
        yield number


@pytest.mark.slow
def test_two_processes_save_restore_and_fall_back_together(tmp_path, port):
    processes = [
        subprocess.Popen(
            [
                *(sys.executable, "-c", textwrap.dedent(ONE_OF_TWO)),
                *(str(tmp_path / "run"), str(port), str(index)),
            ],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for index in range(2)
    ]
    try:
        outputs = [process.communicate(timeout=600) for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    for index, (process, (out, err)) in enumerate(zip(processes, outputs, strict=True)):
        assert process.returncode == 0, err[-4000:]
        assert f"fine {index}" in out


NOT_SHARED = """
import sys
from jdml.runtime.hosts import initialize
from jdml.train import Checkpointer
from jdml.train.saving import folder

folder.VISIBILITY_TIMEOUT = 0.0
rank = initialize().process_id
with Checkpointer(f"{sys.argv[1]}/of-host-{rank}") as checkpointer:
    checkpointer.claim()
"""


@pytest.mark.slow
def test_a_folder_that_is_not_shared_is_named_by_every_process(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(NOT_SHARED)
    done = subprocess.run(
        [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", str(script), str(tmp_path)],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 1
    assert "process 1 of 2 does not see what process 0 writes to" in done.stderr
