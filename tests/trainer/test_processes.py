"""A first program in two real processes, each with its own rows and two devices."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import optax
import pytest
from safetensors.numpy import load_file

from tests.compiler.loss_passes.layered import VECTORS, mlp
from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED
from tests.trainer.programs import NNX, batch_at

PROGRAM = """
import json, sys
from pathlib import Path
import jax
jax.config.update("jax_num_cpu_devices", 2)
import jdml, jdml.aggregate, numpy as np, optax
from tests.compiler.loss_passes.layered import mlp
from tests.support.sharded import assert_trainer_split
from tests.trainer.programs import NNX, batch_at

out, me = Path(sys.argv[1]), jdml.initialize().process_id


def own_rows(number):
    return {name: x[8 * me : 8 * me + 8] for name, x in batch_at(number).items()}


trainer = jdml.Trainer(NNX.create, NNX.loss_fn, optax.sgd(0.1), own_rows(0), mesh={"fsdp": 4})
verified = trainer.verify(own_rows(0))
rows = trainer.fit(own_rows, out / "run", 2, validation=[own_rows(9)]).rows
losses = [row["loss"] for row in rows] + [float(trainer.step(own_rows(2))["loss"])]
trainer.save(out / "run")
trainer.export(out)
planned = jdml.Trainer(NNX.create, NNX.loss_fn, optax.sgd(0.1), own_rows(0))
planned.restore(out / "run")
seeded = {"w": np.full(4, me, np.float32)}  # as from a seed for each process
loss_fn = lambda model, batch: model["w"].sum() * batch["x"].mean()
linear = jdml.Trainer(seeded, loss_fn, optax.sgd(0.1), own_rows(0))
uneven = [own_rows(0), {name: x[: 3 + me] for name, x in own_rows(1).items()}]
score = lambda trainer: {"score": (2 * me - 1) * trainer.step_number}  # rises only in process 1
goal = {"on_evaluation": score, "best": "val_score", "best_mode": "max", "patience": 1}
first_weights = jdml.sharding.to_host(linear.model)["w"].tolist()
early = linear.fit(uneven, out / "early", epochs=5, plot=False, **goal)
layered = mlp()
staged = layered.trainer({"stage": 4}, optax.adam(0.01))
staged.fit([layered.batch], out / "staged", 2, save_every=1)
chain = optax.chain(jdml.aggregate.mean_gradients("data"), optax.sgd(0.1))
workers = jdml.Trainer(NNX.create, NNX.loss_fn, chain, own_rows(0), mesh={"data": 2, "fsdp": 2})
results = {
    "workers": [float(workers.step(own_rows(number))["loss"]) for number in range(3)],
    "staged": [staged.evaluate(layered.batch)["loss"], float(staged.step(layered.batch)["loss"])],
    "weights": first_weights,
    "early": [early.step, len(early.rows)],
    "verified": bool(verified),
    "losses": losses,
    "outputs": planned.predict(own_rows(9)["x"]).tolist(),
}
assert_trainer_split(trainer)
assert_trainer_split(staged)
(out / f"{me}.json").write_text(json.dumps(results))
"""


@pytest.mark.slow
def test_two_processes_give_the_result_of_one_device(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", *RENUMBERED]
    done = subprocess.run(
        [*command, tmp_path / "program.py", tmp_path],
        cwd=Path(__file__).parents[2],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    losses, model = NNX.alone(optax.sgd(0.1), map(batch_at, range(3)))
    model.eval()
    outputs = np.split(np.asarray(model(batch_at(9)["x"])), 2)
    alone = mlp().trainer({}, optax.adam(0.01))
    *_, third_loss = (alone.step(VECTORS)["loss"] for _ in range(3))
    for process in (0, 1):
        results = json.loads((tmp_path / f"{process}.json").read_text())
        assert results["verified"]
        np.testing.assert_allclose(results["staged"], third_loss, rtol=1e-5)
        assert results["weights"] == [0] * 4
        assert results["early"] == [2, 4]
        np.testing.assert_allclose(results["losses"], losses, rtol=1e-5)
        np.testing.assert_allclose(results["workers"], losses, rtol=1e-5)
        np.testing.assert_allclose(results["outputs"], outputs[process], atol=1e-4)
    exported = load_file(tmp_path / "model.safetensors")
    np.testing.assert_allclose(exported["up/kernel"], model.up.kernel[...], atol=1e-5)
    assert (tmp_path / "run" / "loss.png").exists()


@pytest.mark.slow
def test_programs_that_differ_are_refused_before_they_are_compiled():
    assert_passes_in_two_processes("programs_of_hosts.py")


@pytest.mark.slow
def test_workers_give_the_plain_loops_result_and_int8_sends_a_quarter():
    assert_passes_in_two_processes("workers_of_hosts.py", *RENUMBERED)


def assert_passes_in_two_processes(name, *runner):
    program = Path(__file__).with_name(name)
    done = subprocess.run(
        [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", *runner, program],
        cwd=program.parents[2],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert (done.returncode, done.stdout.count("passed")) == (0, 2), done.stderr[-6000:]
