"""The aggregation experiment in a small run: its rows, bytes and picture, and invalid options."""

import shlex

import pytest
from rich.console import Console

from experiments.aggregation.config import Config
from experiments.aggregation.methods import ENSEMBLES, LARGE_BATCH, METHODS
from experiments.aggregation.run import select_best_rate
from jdml.models import ConvNetConfig
from tests.experiments.running import assert_reported, read_rows, run_experiment

NAMES = ("synchronous", LARGE_BATCH, "local SGD", *ENSEMBLES)


@pytest.mark.slow
def test_a_small_run(tmp_path):
    tiny = "--seeds 0 --steps 48 --batch 2 --model.widths 4 --model.hidden 8"
    run_experiment("aggregation", f"{tiny} --methods {shlex.join(NAMES)}", tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    by_name = {row["method"]: row for row in rows}
    assert set(by_name) == set(NAMES)
    size = 4 * ConvNetConfig(widths=(4,), hidden=8).num_params
    assert by_name["synchronous"]["rounds"] == 48
    assert by_name["synchronous"]["bytes_sent"] >= 48 * 2 * 7 / 8 * size
    assert by_name["local SGD"]["rounds"] == by_name[LARGE_BATCH]["rounds"] == 6
    assert by_name[LARGE_BATCH]["bytes_sent"] == by_name["synchronous"]["bytes_sent"] / 8
    assert by_name["local SGD"]["bytes_sent"] < 0.2 * by_name["synchronous"]["bytes_sent"]
    assert by_name["alone: ensemble"]["bytes_sent"] == 0
    assert by_name["alone: ensemble"]["accuracy"] > 0.2
    assert by_name["synchronous"]["copies"] >= 2
    assert_reported(tmp_path, NAMES, "aggregation")


def test_the_best_rate_has_the_lowest_mean_loss_and_did_not_diverge():
    losses = {0.4: (float("nan"), 0.1), 0.2: (0.2, 0.9), 0.1: (0.4, 0.5)}
    rows = {rate: [{"method": LARGE_BATCH, "loss": x} for x in losses[rate]] for rate in losses}
    best = select_best_rate(rows, Console(quiet=True))
    assert [(row["learning_rate"], row["loss"]) for row in best] == [(0.1, 0.4), (0.1, 0.5)]


def test_every_lockstep_method_has_a_row():
    words = " ".join(METHODS).lower().replace("-", "").replace(" ", "")
    for name in (
        "dgc",
        "adasum",
        "bmuf",
        "choco",
        "pushsum",
        "gossip",
        "diloco",
        "eamsgd",
        "admm",
        "server",
    ):
        assert name in words


def test_refused_options():
    with pytest.raises(ValueError, match=r"--steps must be a multiple of 48"):
        Config(steps=50)
    with pytest.raises(ValueError, match=r"--methods 'SGD' is not one of"):
        Config(methods=("SGD",))
    with pytest.raises(ValueError, match=r"--seeds is empty"):
        Config(seeds=())
