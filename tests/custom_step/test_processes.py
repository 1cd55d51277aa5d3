"""Custom steps in two real processes, each with its own examples and two devices."""

from pathlib import Path

import pytest

import jdml
from jdml.train import Checkpointer
from tests.custom_step.programs import actor_critic, assert_close, run, run_on_one_device
from tests.support.two_processes import launch

pytestmark = [pytest.mark.slow, pytest.mark.never_sampled]

PROGRAM = """
import sys
import jax
jax.config.update("jax_num_cpu_devices", 2)
import jdml, numpy as np, optax, pytest
me = jdml.initialize().process_id
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.runtime.messages import all_gather
from jdml.sharding import to_host
from jdml.train import Checkpointer
from tests.custom_step.programs import *

own = lambda data: jax.tree.map(lambda x: x[16 * me : 16 * me + 16], data)
program, expected = actor_critic(jdml.value_and_grad), run_on_one_device(actor_critic)
step = jdml.jit(program.step, {"fsdp": 4}, donate_argnums=(0, 1, 2))
with Checkpointer(sys.argv[1]) as saver:
    state = step.restore(saver, program.create, *own(program.data)).state
    assert step.verify(*state, *own(program.data))
    results = run(step, state, own(program.data))
    assert_close(to_host(results), expected)
    saver.save(2, results[:-1])
predicted = jdml.jit(mlp)(results[0][1], own(program.data[0]))
assert_close([to_host(predicted)], [mlp(expected[0][1], program.data[0])])

# The state is on the hosts, the mesh is planned, and the gradients are quantized.
step = jdml.jit(program.step, codec=int8())
assert_close(to_host(run(step, program.create(), own(program.data))), expected, 3e-2)

program = actor_critic(jdml.value_and_grad, optax.chain(mean_gradients("data"), SGD))
for mesh in ({"data": 2, "fsdp": 2}, None):
    step = jdml.jit(program.step, mesh, workers="data")
    *state, _ = step(*step.init(program.create, *own(program.data)), *own(program.data))
    assert_close(to_host(step.consensus(tuple(state))[0]), run_on_one_device(actor_critic, 1)[0])

# A shape that was global stays so while its batches are equal.
total = jdml.jit(lambda w, scale, x, name="": scale * (x @ w).sum(), sample_dims={"x": 0})
w, x = np.ones((3, 3), "f4"), np.arange(24, dtype="f4").reshape(8, 3)
for batch in (x, x[me::2], x):
    assert total(w, 1.0, batch) == 3 * x.sum()

# Only one process has to plan.
for planner in range(2):
    with pytest.raises(ValueError, match=r"differ in shape or dtype .x: [^|]*$"):
        total(w, 1.0, x[:4].astype("f2" if me == planner else "f4"))
with pytest.raises(ValueError, match="process 1 is at planning jdml.jit for new arguments"):
    total(w, 1.0, x[me::2], *["new"][:me])

state = {"total": total(w, 1.0, x)}
with Checkpointer(sys.argv[1] + "-positions") as saver:
    with pytest.raises(ValueError, match="process 0 is at Checkpointer.save.1."):
        all_gather(None) if me else saver.save(1, state)
    with pytest.raises(ValueError, match="process 0 is at locking the checkpoint folder"):
        all_gather(None) if me else saver.claim()
    for _ in range(2):
        saver.save(1, state, {"rank": me})
        assert saver.restore(state).data == {"rank": me}
    saver.save(1, state, {"rank": 2 * me})
    assert saver.restore(state).data == {"rank": 2 * me}
    saver.save(2, state, {"rank": me}, per_process_data=True)
    assert saver.restore(state).data == [{"rank": 0}, {"rank": 1}]
"""


def test_ordinary_loops_work_in_two_processes(tmp_path):
    output = launch(Path(__file__).with_name("loops_program.py"), tmp_path)
    assert "sharded across processes" not in output


def test_two_processes_give_one_devices_result_and_resume_in_one(tmp_path):
    (script := tmp_path / "program.py").write_text(PROGRAM)
    assert launch(script, tmp_path / "run").count("sharded across processes") == 1
    program = actor_critic(jdml.value_and_grad)
    step = jdml.jit(program.step)
    with Checkpointer(tmp_path / "run") as saver:
        state = step.restore(saver, program.create, *program.data).state
    assert_close(run(step, state, program.data, 1), run_on_one_device(actor_critic, 3))


def test_precision_parts_and_offloading_work_in_two_processes(tmp_path):
    launch(Path(__file__).with_name("options_program.py"), tmp_path)


def test_the_users_own_mesh_works_in_two_processes(tmp_path):
    output = launch(Path(__file__).with_name("user_mesh_program.py"), tmp_path)
    assert "'batch' has the role data" in output
