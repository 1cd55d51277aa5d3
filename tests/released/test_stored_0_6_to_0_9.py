"""The stopped runs of 0.6 to 0.9 resume by the same call, with their state and their position."""

import functools
import shutil

import jax
import numpy as np
import pytest

import jdml
from jdml.train import read_metrics
from tests.experiments.running import read_rows
from tests.released import runs_0_7, runs_0_8, runs_0_9
from tests.released import trainer_runs_0_6 as runs
from tests.released.checkpoints import STORED, assert_next_loss, resuming_whole

pytestmark = pytest.mark.never_sampled


@pytest.mark.quick("0.6-steps", "0.8-best")
@pytest.mark.parametrize(
    ("release", "name"),
    [
        *(("0.6", x) for x in runs.RUNS),
        ("0.7", "loader"),
        ("0.8", "best"),
        ("0.9", "annotated"),
        ("0.9", "planned"),
    ],
)
def test_fit_resumes(release, name, tmp_path):
    folder = shutil.copytree(STORED / release / name, tmp_path / name)
    before = read_metrics(folder / "metrics.jsonl")
    fit = {"0.6": runs.fit, "0.7": runs_0_7.fit, "0.8": runs_0_8.fit, "0.9": runs_0_9.fit}[release]
    with resuming_whole(folder):
        rows = fit(name, folder, plot=False)[1].rows
    assert rows[: runs.STOPPED_AT] == before  # equal times show that no step ran again
    assert_next_loss(release, name, rows[runs.STOPPED_AT]["loss"], runs.STOPPED_AT)


@pytest.mark.slow
@pytest.mark.parametrize("name", runs.LOOPS)
def test_a_custom_loop_resumes(name, tmp_path):
    folder = shutil.copytree(STORED / "0.6" / name, tmp_path / name)
    with resuming_whole(folder):
        losses = runs.LOOPS[name](folder, runs.NUM_STEPS)
    assert_next_loss("0.6", name, losses[0], runs.STOPPED_AT)


@pytest.mark.quick("fsdp")
@pytest.mark.parametrize("name", runs_0_7.LOOPS)
def test_a_loop_with_jdml_jit_resumes(name, tmp_path):
    folder = shutil.copytree(STORED / "0.7" / name, tmp_path / name)
    with resuming_whole(folder):
        losses = runs_0_7.run_loop(name, folder, runs.NUM_STEPS)
    assert_next_loss("0.7", name, losses[0], runs.STOPPED_AT)


@pytest.mark.slow
def test_a_rewound_loop_resumes_and_keeps_its_best_step(tmp_path):
    folder = shutil.copytree(STORED / "0.8" / "rewound", tmp_path / "rewound")
    with resuming_whole(folder):
        losses = runs_0_8.run_loop(folder, runs.NUM_STEPS, runs_0_8.REWOUND_TO)
    assert_next_loss("0.8", "rewound", losses[0], runs.STOPPED_AT)
    assert [path.name for path in folder.glob("abandoned-*")] == ["abandoned-1"]

    state = runs.init_state()
    for number in range(runs_0_8.BEST_STEP):
        state, _ = runs.train_step(state, runs.get_batch(number))
    best = jdml.load(runs.init_params, folder, step="best", rename={"^0/params/": ""})
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-5), best, state[0])


@pytest.mark.slow
def test_an_experiment_skips_and_resumes_its_trainings(tmp_path, capsys):
    folder = shutil.copytree(STORED / "0.9" / "experiment", tmp_path / "experiment")
    runs_0_9.run_aggregation(folder)
    output = capsys.readouterr().out
    assert "Skipped 1 of the trainings" in output
    assert "Resuming EC-DNN, seed 1 from its checkpoint 1" in output
    expected = read_rows(STORED / "0.9" / "experiment.jsonl")
    for row, expected_row in zip(read_rows(folder / "metrics.jsonl"), expected, strict=True):
        # Another processor may round differently, and so classify one of the images differently.
        assert row == pytest.approx(expected_row, abs=1e-3)
