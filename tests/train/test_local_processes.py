"""Local steps in two real processes: the log, waiting, a NaN on one worker, Ctrl-C, resuming."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from jdml.train import Checkpointer, read_metrics
from tests.support.compiling import child_environment

# All tests read the results of one program, so a sample of them would save nothing.
pytestmark = [pytest.mark.slow, pytest.mark.never_sampled]

NUM_STEPS, EVERY = 30, 12

PROGRAM = f"""
import itertools, json, os, signal, sys, time
from pathlib import Path
import jax, numpy as np, optax
from jdml.sharding import initialize
me = initialize().process_id
from jdml.aggregate import average_params
from jdml.sharding import make_mesh
from jdml.train import NotFiniteError, make_step, run
from tests.train.weighted_regression import PARAMS, SGD, batch_at, loss_fn

out, mesh = Path(sys.argv[1]), make_mesh({{"data": 2}})
tx = optax.chain(SGD, average_params("data", {EVERY}))
usual, local = (make_step(loss_fn, tx, mesh, local_steps=x) for x in (False, True))
results = {{}}


def train(name, made, num_steps={NUM_STEPS}, before=lambda step, batch: None, **options):
    def placed(step):
        batch = batch_at(step)
        before(step, batch)
        where = jax.NamedSharding(mesh, jax.P("data"))
        make = jax.make_array_from_callback
        return {{name: make(x.shape, where, x.__getitem__) for name, x in batch.items()}}

    try:
        result = run(made, PARAMS, placed, out / name, num_steps, **{{"save_every": 0}} | options)
        results[name] = np.asarray(result.params["w"]).tolist()
    except NotFiniteError as error:
        results[name] = str(error)


def ahead(step, batch):
    # Process 1 begins step 14 only when process 0 has ended step 23; any wait would be for ever.
    if (me, step) == (0, 23):
        (out / "ahead").touch()
    while (me, step) == (1, 13) and not (out / "ahead").exists():
        time.sleep(0.01)


def nan_on_worker_1(step, batch):
    batch["x"][8:] *= np.nan if step == 14 else 1


def interrupt(step, batch):
    if (me, step) == (1, 14):
        os.kill(os.getpid(), signal.SIGINT)
    time.sleep(0.02 * me * (step > 14))


evaluating = {{"evaluate": lambda p: {{"val_w": float(np.sum(p["w"]))}}, "eval_every": 24}}
train("local", local, before=ahead, **evaluating)
train("usual", usual, **evaluating)
for made, num_steps in ((usual, 5), (local, 17), (usual, 19), (local, {NUM_STEPS})):
    train("mixed", made, num_steps)
train("nan", local, before=nan_on_worker_1, save_every=10)
train("back", local, before=nan_on_worker_1, save_every=10, if_not_finite="back")
pairs = make_step(loss_fn, tx, mesh, local_steps=True, steps_per_call=2, skip_not_finite=True)
train("skip", pairs, before=nan_on_worker_1)
train("stopped", local, 10**6, before=interrupt)
(out / f"{{me}}.json").write_text(json.dumps(results))
"""


@pytest.fixture(scope="module")
def out(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    (folder / "program.py").write_text(PROGRAM)
    command = [
        sys.executable,
        "-m",
        "jdml",
        "launch",
        "-n",
        "2",
        "--",
        folder / "program.py",
        folder,
    ]
    root = Path(__file__).parents[2]
    done = subprocess.run(
        command, cwd=root, env=child_environment(), capture_output=True, text=True, timeout=900
    )
    assert done.returncode == 0, done.stdout + done.stderr
    (folder / "said").write_text(done.stdout)
    return folder


@pytest.fixture(scope="module")
def results(out):
    first, second = (json.loads((out / f"{process}.json").read_text()) for process in (0, 1))
    assert first == second
    return first


def column(out, run, name):
    return [row.get(name, np.nan) for row in read_metrics(out / run / "metrics.jsonl")]


@pytest.mark.parametrize("run", ["local", "mixed"])
def test_rows_and_result_are_those_of_the_ordinary_step(out, results, run):
    for name in ("step", "loss", "of/output", "many", "branch.average_params"):
        np.testing.assert_allclose(column(out, run, name), column(out, "usual", name), rtol=1e-5)
    np.testing.assert_allclose(results[run], results["usual"], rtol=1e-5)


def test_bytes_are_sent_only_when_the_workers_meet(out):
    sent = column(out, "local", "bytes_per_step")
    assert [step for step, x in enumerate(sent, 1) if x] == [1, EVERY, 2 * EVERY, NUM_STEPS]
    # Two workers each send as much as they reduce: 5 floats for each step, 10 for each round.
    # An evaluation compares 4 words of checksums. Only the last one, inside a round, takes a mean.
    assert column(out, "local", "bytes_sent")[-1] == 4 * (5 * NUM_STEPS + 10 * 2 + 4 * 2 + 10)
    assert "(this process)" in (out / "said").read_text()


def test_evaluations_are_those_of_the_ordinary_step(out):
    np.testing.assert_allclose(*(column(out, x, "val_w") for x in ("local", "usual")), rtol=1e-5)


def test_a_nan_on_one_worker_stops_both_before_it_is_saved(out, results):
    assert "the loss of step 15 is nan" in results["nan"]
    assert column(out, "nan", "step")[-1] == 15
    assert Checkpointer(out / "nan/checkpoints", read_only=True).steps() == [10]


@pytest.mark.parametrize("run", ["back", "skip"])
def test_a_run_goes_on_after_a_nan(out, results, run):
    assert column(out, run, "step") == [*range(1, NUM_STEPS + 1)]
    assert np.isfinite(results[run]).all()
    skipped = [step for step, x in enumerate(column(out, run, "skipped"), 1) if x == 1]
    assert skipped == [15] * (run == "skip")


def test_ctrl_c_on_one_process_saves_one_step_with_all_its_rows(out):
    (step,) = Checkpointer(out / "stopped/checkpoints", read_only=True).steps()
    assert 14 < step < 10**6
    assert column(out, "stopped", "step") == [*range(1, step + 1)]
    losses = column(out, "stopped", "loss")[:NUM_STEPS]
    np.testing.assert_allclose(losses, column(out, "usual", "loss")[: len(losses)], rtol=1e-5)
