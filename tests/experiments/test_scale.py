"""The scale experiment in a small run: its measurements and report, and invalid options."""

import shlex

import pytest

from experiments.scale.config import Config
from tests.experiments.running import assert_reported, read_rows, run_experiment

METHODS = ("BSP", "SSP s = 1", "asynchronous", "backup b = 2")
TINY = "--workers 3 20 --events 600 --virtual-seconds 6 --evaluations 3 --hidden 8 --target 2.2"


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("scale", f"{TINY} --methods {shlex.join(METHODS)}", tmp_path)
    costs, runs, rows = (read_rows(tmp_path / f"{x}.jsonl") for x in ("costs", "runs", "metrics"))
    assert len(costs) == 2 * 2 * len(METHODS)  # two models, and two numbers of workers
    for row in costs:
        assert row["events"] >= 600
        assert row["process_seconds"] > 0
        assert row["wall_seconds"] > 0
    told = dict(zip(METHODS, runs, strict=True))
    assert told["BSP"]["staleness"] == 0 < told["asynchronous"]["staleness"]
    assert told["BSP"]["updates"] < told["asynchronous"]["updates"]
    assert told["backup b = 2"]["refused"] > 0
    for name in METHODS:
        first, *_, last = (row for row in rows if row["method"] == name)
        assert (first["virtual_seconds"], last["virtual_seconds"]) == (0, 6)
        assert last["loss"] < first["loss"]
    assert_reported(tmp_path, METHODS, "scale")

    # The baseline has its best learning rate.
    tuned_loss = [row["loss"] for row in rows if row["method"] == "BSP"][-1]
    for factor in (0.5, 2):
        rate = factor * told["BSP"]["learning_rate"]
        run_experiment("scale", f"{TINY} --methods BSP --learning-rate {rate}", tmp_path)
        assert read_rows(tmp_path / "metrics.jsonl")[-1]["loss"] > tuned_loss


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"methods": ("SSP s = x",)}, "unknown method"),
        ({"workers": ()}, "--workers is empty"),
        ({"workers": (0,), "methods": ("BSP",)}, "--workers must be at least 1"),
        ({"workers": (10, 100)}, "expected at most 9 backups"),
        ({"events": 0}, "--events must be at least 1"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)
