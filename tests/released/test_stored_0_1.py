"""The stopped runs of 0.1 resume by the same command, and its pickled estimators open."""

import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest
from sklearn.base import clone

from jdml.cli.main import main
from jdml.train import read_metrics
from jdml.train.saving.reading import newest_record
from tests.released import runs_0_1_and_0_4 as runs
from tests.released.checkpoints import STORED, resuming_whole


@pytest.mark.slow
@pytest.mark.never_sampled
@pytest.mark.parametrize(
    ("command", "run"),
    [(runs.TUNED, "tuned"), (runs.TRAINED, "trained/local-2-int8-256-ef")],
    ids=["tuned", "trained"],
)
def test_a_command_resumes(command, run, among_inputs):
    out, run = run.split("/")[0], Path(run).absolute()
    shutil.copytree(STORED / "0.1" / out, out)
    before = read_metrics(run / "metrics.jsonl")
    stopped = newest_record(run / "checkpoints")["data"]
    with resuming_whole(run):
        main(command.split())
    rows = read_metrics(run / "metrics.jsonl")
    assert (rows[: runs.STOPPED_AT], len(rows)) == (before, runs.NUM_STEPS)
    finished = newest_record(run / "checkpoints")["data"]
    assert finished["documents"] == stopped["documents"]
    assert finished["grain"]["counter"] == 2 * stopped["grain"]["counter"]  # the rows read


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.InconsistentVersionWarning")
@pytest.mark.parametrize("release", ["0.1", "0.3"])
def test_pickled_estimators_predict_as_they_did(release):
    for estimator, predictions in pickle.loads(
        (STORED / release / "estimators.pickle").read_bytes()
    ):
        np.testing.assert_allclose(estimator.predict(runs.ROWS), predictions, atol=1e-12)
        assert clone(estimator).get_params() == estimator.get_params()
