"""Processes that open one folder, and checkpointers that save and read, at the same time."""

import subprocess
import sys
import threading

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.train import Checkpointer
from jdml.train.saving import folder, orbax, reading, writing
from tests.support.compiling import child_environment
from tests.support.waiting import PATIENCE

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
    monkeypatch.setattr(folder, "complete_steps", lambda path, limit=None: folder.probe(path) or [])
    assert Checkpointer(tmp_path).latest_step() is None


def test_the_state_may_be_donated_before_it_is_hashed(tmp_path, monkeypatch):
    donated, digest = threading.Event(), writing.digest_checkpoint
    monkeypatch.setattr(
        writing, "digest_checkpoint", lambda *xs: donated.wait(PATIENCE) and digest(*xs)
    )
    x = jnp.arange(4096.0)
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.about_model["plan"] = plan = []
        checkpointer.save(1, [x])
        plan.append("later")
        x = jax.jit(jnp.negative, donate_argnums=0)(x).block_until_ready()
        donated.set()
        np.testing.assert_array_equal(checkpointer.restore([x]).state[0], np.arange(4096.0))
        assert checkpointer.metadata(1)["plan"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "function", "new_step"),
    [
        (folder, "is_finished", 2),
        (reading, "read_record", 2),
        (orbax, "read_arrays", 2),
        (orbax, "read_arrays", 1),
    ],
)
def test_a_step_that_is_replaced_during_a_read_is_not_damaged(
    tmp_path, monkeypatch, module, function, new_step
):
    original = getattr(module, function)

    def replace_first(*arguments):
        monkeypatch.undo()
        if new_step == 1:  # as in best/ after a rollback
            folder.remove_step(tmp_path, 1)
        writer.save(new_step, {"x": jnp.int32(8)}, wait=True)
        return original(*arguments)

    with Checkpointer(tmp_path, keep=1) as writer:
        writer.save(1, {"x": jnp.int32(7)}, wait=True)
        reader = Checkpointer(tmp_path, read_only=True)
        monkeypatch.setattr(module, function, replace_first)
        assert reader.restore(None) == ({"x": 8}, None, new_step)
        new_step += 1
        monkeypatch.setattr(module, function, replace_first)
        with pytest.raises(FileNotFoundError, match=f"step {new_step - 1}"):
            reader.restore(None, new_step - 1)


@pytest.mark.slow
def test_two_checkpointers_do_not_meet_in_each_others_barriers(tmp_path):
    (program := tmp_path / "program.py").write_text(TWO_CHECKPOINTERS)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", program, tmp_path]
    done = subprocess.run(
        command, env=child_environment(), capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert [Checkpointer(tmp_path / name).latest_step() for name in "ab"] == [29, 29]
