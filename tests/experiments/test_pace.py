"""The pace experiment in a small run: its methods, times and report, and invalid options."""

import jax
import numpy as np
import pytest

from experiments.curves import reached
from experiments.pace import run
from experiments.pace.config import METHODS, Config
from experiments.pace.methods import method
from experiments.tuning import RateSearch, tune
from tests.experiments.running import assert_reported, read_rows, run_experiment

TINY = """
--workers 4 --seeds 0 --seconds 12 --evaluations 6 --target 2 --hidden 8 --clocks "one slow worker"
"""


@pytest.mark.slow
def test_all_learn_from_one_start_and_some_wait(tmp_path):
    run_experiment("pace", TINY, tmp_path)
    out = tmp_path / "virtual"
    told = {row["method"]: row for row in read_rows(out / "runs.jsonl")}
    # One worker takes four times as long, so with BSP the other three wait for it.
    assert told["BSP"]["waiting"] > 0.5
    assert told["BSP"]["most_stale"] == 0
    assert told["SSP s = 1"]["most_stale"] <= 2
    assert told["asynchronous"]["waiting"] == told["DC-ASGD"]["waiting"] == 0
    assert told["backup b = 1"]["refused"] > 0
    order = ("BSP", "SSP s = 1", "SSP s = 4", "asynchronous")
    updates = [told[name]["updates"] for name in order]
    assert updates == sorted(updates)
    assert updates[0] < updates[-1]
    rows = read_rows(out / "metrics.jsonl")
    curves = [[row for row in rows if row["method"] == name] for name in METHODS]
    assert len({curve[0]["loss"] for curve in curves}) == 1
    for curve in curves:
        assert [row["virtual_seconds"] for row in curve[:-1]] == [0, 2, 4, 6, 8, 10, 12]
        assert curve[-1]["loss"] < curve[0]["loss"]
    assert_reported(out, METHODS, "pace")


@pytest.mark.slow
def test_bsp_is_slower_at_half_and_at_twice_its_rate(tmp_path):
    def run_bsp(options):
        run_experiment("pace", f"{TINY} --seconds 160 --methods BSP {options}", tmp_path)
        (summary,) = read_rows(tmp_path / "virtual/runs.jsonl")
        seconds = reached(read_rows(tmp_path / "virtual/metrics.jsonl"), 2, "virtual_seconds")
        return summary["learning_rate"], np.nan_to_num(seconds, nan=np.inf)

    best_rate, best_seconds = run_bsp("")
    for given in (best_rate / 2, best_rate * 2):
        rate, seconds = run_bsp(f"--learning-rate {given}")
        assert rate == given
        assert seconds > best_seconds


@pytest.mark.parametrize(
    ("scores", "best", "tried"),
    [
        ([5, 4, 3, 2, 3], 4, [3, 4, 5]),
        ([1, 2, 3, 4, 5], 1, [3, 4, 2, 1]),
        ([3, 2, np.nan, np.nan, 1], 2, [3, 4, 2, 1]),
        ([1, 1, 1, 1, 1], 3, [3, 4, 2]),
    ],
)
def test_the_search_ends_at_a_rate_without_a_better_neighbor(scores, best, tried):
    calls = []

    def train(rate):
        calls.append(rate)
        return [scores[rate - 1]]

    search = RateSearch((1, 2, 3, 4, 5), start=3)
    assert tune(train, list, search) == (best, [scores[best - 1]])
    assert calls == tried


def test_clocks_have_the_same_median():
    config = Config(workers=4)
    for clock in ("one slow worker", "heavy tails"):
        times = np.asarray(run.delays(config, clock)(jax.random.key(0), 0, 100_000))
        np.testing.assert_allclose(np.median(times), 1.0, rtol=0.01)


def test_the_target_is_met_between_two_evaluations():
    rows = [{"step": s, "loss": x} for s, x in ((0, 2.0), (5, 1.0), (10, 0.5))]
    assert reached(rows, 0.75, "step") == 7.5
    assert reached(rows, 3.0, "step") == 0.0
    assert np.isnan(reached(rows, 0.1, "step"))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"methods": ("SSP",)}, "unknown method 'SSP'"),
        ({"methods": ("backup b = -1",)}, "unknown method"),
        ({"clocks": ("slow",)}, "--clocks 'slow' is not one of"),
        ({"seeds": ()}, "--seeds is empty"),
        ({"workers": 2}, "--workers must be at least 3"),
        ({"target": 0}, "--target must be above 0"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)


def test_any_bound_has_a_name():
    assert method("SSP s = 7", 4, 0.1).rule.pace.staleness == 7
    assert method("backup b = 3", 4, 0.1).rule.pace.num_backups == 3
