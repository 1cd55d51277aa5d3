"""The backup workers experiment in a small run: its times, table and picture, invalid options."""

import json

import jax
import numpy as np
import pytest

from experiments.backup_workers import run
from experiments.backup_workers.config import Config
from tests.experiments.running import assert_reported, read_rows, run_experiment

TINY = """
--workers 4 --backups 0 2 --seeds 0 --steps 6 --eval-every 2 --target 2.3
--model.widths 4 --model.hidden 8
"""


@pytest.mark.slow
def test_steps_without_the_latest_are_shorter(tmp_path):
    run_experiment("backup_workers", f"{TINY} --learning-rate 0.03", tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    all_of_them, without = (run.run_of(rows, "log-normal", b, 0) for b in (0, 2))
    assert [row["step"] for row in all_of_them] == [row["step"] for row in without] == [0, 2, 4, 6]
    # Both methods draw the same arrival times. One waits for the fourth worker, the other for the
    # second.
    for a, b in zip(all_of_them[1:], without[1:], strict=True):
        assert 0 < b["time"] < a["time"]
    assert all_of_them[0]["loss"] == without[0]["loss"]
    assert all_of_them[-1]["loss"] != without[-1]["loss"]
    # One search for the learning rate serves both models of arrivals, which give the same losses.
    heavy_tailed = run.run_of(rows, "heavy-tailed", 2, 0)
    assert [row["loss"] for row in heavy_tailed] == [row["loss"] for row in without]
    assert_reported(tmp_path, ["Log-normal", "Heavy-tailed"], "backup_workers")


@pytest.mark.slow
def test_the_baseline_has_its_best_rate_with_both_models_of_arrivals(tmp_path):
    run_experiment("backup_workers", TINY.replace("0 2", "0").replace("2.3", "0.01"), tmp_path)
    tried = {}
    for file in tmp_path.glob("trainings/log-normal-*.json"):
        record = json.loads(file.read_text())
        rate = record["name"].partition("learning rate ")[2] or record["options"]["learning_rate"]
        tried[float(rate)] = record["rows"][-1]["loss"]
    best = min(tried, key=tried.get)  # no run reaches the target, so the final loss decides
    assert {best / 2, best * 2} <= set(tried)
    rows = read_rows(tmp_path / "metrics.jsonl")
    assert {row["learning_rate"] for row in rows} == {best}


@pytest.mark.slow
def test_clocks_have_the_same_median():
    for clock in run.arrivals(Config()).values():
        times = np.asarray(clock(jax.random.key(0), 0, 100_000))
        np.testing.assert_allclose(np.median(times), 1.0, rtol=0.01)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"backups": (0, 16)}, "expected 0 to 15 for 16 workers"),
        ({"backups": ()}, "--backups is empty"),
        ({"eval_every": 0}, "--eval-every must be at least 1"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)
