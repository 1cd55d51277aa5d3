"""The stopped runs of 0.10 (a5412531) and 0.11 resume, and adapters remember their base.

Release 0.10 wrote only ``private_loop``, with the program in ``runs_0_11``.
"""

import shutil

import pytest

from jdml.cli.main import main
from jdml.models import load_adapters
from jdml.train import Checkpointer, read_metrics
from tests.released import loops_0_11, runs_0_11, trainer_runs, trainer_runs_0_5
from tests.released.checkpoints import STORED, assert_next_loss, resuming_whole
from tests.released.trainer_runs_0_6 import STOPPED_AT

pytestmark = [pytest.mark.slow, pytest.mark.never_sampled]


@pytest.mark.parametrize("release", ["0.10", "0.11"])
@pytest.mark.parametrize(("read_only", "steps_left"), [(False, 4), (True, 12)])
def test_the_steps_of_a_private_loop_count(tmp_path, release, read_only, steps_left):
    folder = shutil.copytree(STORED / release / "private_loop", tmp_path / "run")
    sampler, (init, step) = runs_0_11.make_private_step()
    with Checkpointer(folder, read_only=read_only) as checkpointer:
        state, _, number = checkpointer.restore(init(runs_0_11.INITIAL_WEIGHTS))
    assert number == 8
    if release != "0.10":  # Only 0.10 did not record that its steps were private.
        steps_left = 4
    for _ in range(steps_left):
        state, _ = step(state, next(sampler))
    with pytest.raises(ValueError, match="is spent after 12 steps"):
        step(state, next(sampler))


def test_fit_resumes(tmp_path):
    folder = shutil.copytree(STORED / "0.11/frozen", tmp_path / "frozen")
    before = read_metrics(folder / "metrics.jsonl")
    with resuming_whole(folder):
        runs_0_11.fit("frozen", folder, plot=False)
    rows = read_metrics(folder / "metrics.jsonl")
    assert rows[:STOPPED_AT] == before
    assert_next_loss("0.11", "frozen", rows[STOPPED_AT]["loss"], STOPPED_AT)


def test_a_command_resumes(tmp_path, among_inputs):
    folder = shutil.copytree(STORED / "0.11/tuned", tmp_path / "tuned")
    with resuming_whole(folder):
        main([*trainer_runs_0_5.TUNED.split(), "tuned"])
    stopped_at = trainer_runs.STOPPED_AT
    loss = read_metrics(folder / "metrics.jsonl")[stopped_at]["loss"]
    assert_next_loss("0.11", "tuned", loss, stopped_at)


def test_the_data_of_two_processes_and_an_exact_number_are_restored():
    with Checkpointer(STORED / "0.11/two_processes", read_only=True) as checkpointer:
        state, data, step = checkpointer.restore(loops_0_11.STATE)
        saved = checkpointer.metadata(step)["process_data"]
    assert float(state["best_loss"]) == 0.1
    assert data["epoch"] == 1
    assert [own["row"] for own in saved] == [10, 11]


@pytest.mark.peers
def test_pytorch_s_shuffled_epoch_goes_on_in_its_order(tmp_path):
    folder = shutil.copytree(STORED / "0.11/shuffled", tmp_path / "shuffled")
    examples = loops_0_11.fit_shuffled(folder, seed=1, num_steps=6)
    assert sorted(examples) == [*range(loops_0_11.NUM_EXAMPLES)]


def test_adapters_load_only_onto_their_base():
    base = trainer_runs_0_5.Tied()
    load_adapters(base, STORED / "0.11/adapters")
    base.gains["in/out"][...] *= 2
    with pytest.raises(ValueError, match="check_base=False"):
        load_adapters(base, STORED / "0.11/adapters")
