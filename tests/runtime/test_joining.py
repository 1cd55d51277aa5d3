"""A script connects its processes whichever of jdml's names it uses first."""

import subprocess
import sys

import pytest

from tests.support.compiling import child_environment

pytestmark = pytest.mark.slow

# The second start plans its mesh, so the processes must also agree on the run's one worker.
LOOP = """
import sys
import jax, jax.numpy as jnp, numpy as np, optax
import jdml

tx = jdml.aggregate.average_params("data", every=2)
create = lambda: (jnp.zeros(4), tx.init(jnp.zeros(4)))
x = np.ones((8, 4), np.float32)

def train_step(w, state, x):
    updates, state = tx.update(jdml.grad(lambda w: (x @ w).mean())(w), state, w)
    return optax.apply_updates(w, updates), state

for mesh in {"data": 1, "fsdp": -1}, None:
    with jdml.train.Checkpointer(sys.argv[1]) as saver:
        step = jdml.jit(train_step, mesh, workers="data", host_batch="global")
        state, _, done = step.restore(saver, create, x)
        saver.save(done + 1, step(*state, x))
assert (jax.process_count(), done, step.mesh.shape["data"]) == (2, 1, 1)
"""


def run_in_two_processes(source, folder):
    (folder / "script.py").write_text(source)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", "script.py", "run"]
    done = subprocess.run(
        command, cwd=folder, env=child_environment(), capture_output=True, text=True, timeout=1200
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_loop_opens_its_checkpointer_first(tmp_path):
    run_in_two_processes(LOOP, tmp_path)


@pytest.mark.parametrize(
    "call",
    [
        "jdml.make_mesh({'data': -1})",
        "jdml.sharding.barrier('start')",
        "jdml.train.PoissonSampler(np.zeros(8), 2)",
        "jdml.train.Checkpointer('run', read_only=True).restore(np.zeros(2), missing_ok=True)",
    ],
    ids=["mesh", "barrier", "sampler", "reader"],
)
def test_the_first_call_connects_launched_processes(call, tmp_path):
    source = f"import jax, jdml, numpy as np\n{call}\nassert jax.process_count() == 2"
    run_in_two_processes(source, tmp_path)


def test_elsewhere_a_checkpointer_leaves_the_devices_closed(tmp_path):
    source = (
        "import jax, jdml, sys\n"
        "jdml.train.Checkpointer(sys.argv[1])\n"
        "jax.config.update('jax_num_cpu_devices', 3)\n"  # This raises once they are open.
        "assert not jax.distributed.is_initialized()"
    )
    subprocess.run([sys.executable, "-c", source, tmp_path], env=child_environment(), check=True)
