"""The ensemble experiment in a small run."""

import pytest

from experiments.ensemble.config import Config
from experiments.ensemble.run import METHODS
from jdml.models import ConvNetConfig
from tests.experiments.running import assert_reported, read_rows, run_experiment

TINY = """
--workers 2 --alphas 1.0 --seeds 0 1 --rounds 2 --local-steps 2 --distill-steps 2 --num-batches 2
--batch 8 --model.widths 4 --model.hidden 8
"""


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("ensemble", TINY, tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    assert len(rows) == len(METHODS) * 2 * 3  # two seeds; round 0 and two others
    sent = {row["method"]: row["bytes_sent"] for row in rows if row["round"] == 2}
    model = 4 * ConvNetConfig(widths=(4,), hidden=8).num_params
    answers = 16 * 10 * 4
    # The tiny model is padded to whole blocks, so int8 takes more than a quarter.
    assert sent["averaging"] / 4 < sent.pop("averaging, int8") < sent["averaging"] / 2
    assert sent == {
        "averaging": 2 * model,  # two rounds, each 2 (K-1)/K of the model, for two workers
        "EC-DNN": 2 * (16 * 64 + answers),
        "EC-DNN, inputs shared": 2 * (16 * 64 + 2 * answers),
    }
    # After averaging, all workers have the same model, so the ensemble equals one model.
    averaged = [r for r in rows if "averaging" in r["method"] and r["round"]]
    assert all(r["one_model"] == r["ensemble"] for r in averaged)
    # With EC-DNN the workers keep different models.
    assert any(
        r["one_model"] != r["ensemble"] for r in rows if r["method"] == "EC-DNN" and r["round"]
    )
    assert_reported(tmp_path, METHODS, "ensemble")


@pytest.mark.parametrize(
    ("change", "message"), [({"rounds": 0}, "--rounds must be"), ({"seeds": ()}, "--seeds is")]
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)
