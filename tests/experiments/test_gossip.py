"""The gossip experiment in a small run, and the decay rate that it measures."""

import pytest

from experiments.gossip.config import AveragingConfig, Config, TrainingConfig
from experiments.gossip.report import decay
from experiments.gossip.run import ALL_REDUCE, CHOCO, baselines_of
from tests.experiments.running import assert_reported, read_rows, run_experiment

TINY = """
--workers 4 --seeds 0 --pairs 2 --graphs ring "random pairs" complete
--averaging.elements 256 --averaging.rounds 30 --averaging.compressed-rounds 400
--averaging.kept 0.1 --averaging.gamma 0.3 --training.steps 4 --training.eval-every 2
--training.batch 8 --training.model.widths 4 --training.model.hidden 8
"""


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("gossip", TINY, tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")

    def last(part, column):
        return {r["name"]: r[column] for r in rows if r["part"] == part}

    # In each round, every neighbor gets one payload of 256 f32 elements.
    payloads = {"ring": 2, "random pairs": 1, "complete": 3}
    sent = last("averaging", "bytes_sent")
    assert sent == {name: 30 * 4 * 256 * n for name, n in payloads.items()}
    assert max(last("averaging", "distance").values()) < 1e-5
    assert all(r["mean_moved"] < 1e-5 for r in rows if "mean_moved" in r)
    compressed = last("compressed", "distance")
    assert compressed["CHOCO, top-k 0.1"] < 1e-3 < 0.1 < compressed["mix, top-k 0.1"]
    assert compressed["CHOCO, int8"] < 1e-5 < 1e-4 < compressed["gossip, int8"]
    distance = last("training", "distance")
    assert distance["complete"] < 1e-5 < distance["ring"]
    assert distance["all-reduce"] == 0
    trained, exact = last("training", "loss_mean"), last("training", "bytes_sent")
    assert trained["complete"] == pytest.approx(trained["all-reduce"], rel=1e-2)
    assert exact["ring"] == 2 * exact["random pairs"] > 4 * exact["CHOCO on the ring"]
    # Local SGD averages twice, or once; the bytes are those of an all-reduce, without the loss's.
    assert exact["local SGD, H=2"] == 2 * exact["local SGD, H=4"] <= exact["random pairs"]
    assert exact["local SGD, H=4"] == pytest.approx(exact["all-reduce"] / 4, abs=16)
    assert_reported(tmp_path, payloads, "averaging", "training")


@pytest.mark.parametrize(("share", "every"), [(0.014, 75), (0.025, 43), (0.001, 300)])
def test_local_sgd_averages_as_often_as_the_bytes_of_choco_allow(share, every):
    sent = {ALL_REDUCE: 300_000, CHOCO: round(share * 300_000)}
    rows = [{"part": "training", "name": name, "bytes_sent": sent[name]} for name in sent]
    assert [method.every for method in baselines_of(Config(), rows).values()] == [2, every]


def test_the_decay_of_a_curve():
    assert decay([0.9**i for i in range(200)], 1) == pytest.approx(0.9)
    assert decay([0.5 ** (2 * (i // 2)) for i in range(40)], 2) == pytest.approx(0.5)
    slow_at_last = [0.5**i if i < 4 else 0.5**4 * 0.8 ** (i - 4) for i in range(60)]
    assert decay(slow_at_last, 1) == pytest.approx(0.8)
    assert decay([1.0, 1e-8, 2e-8, 1e-8], 1) is None
    assert decay([1.0, 0.7, 0.5, 0.3, 1e-8, 2e-8], 4) is None


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"averaging": AveragingConfig(rounds=0)}, "--averaging.rounds must be"),
        ({"workers": 7}, "cannot form a torus"),
        ({"training": TrainingConfig(steps=10, eval_every=3)}, "must be a multiple of"),
        ({"graphs": ("star",)}, "--graphs 'star' is not one of"),
        ({"seeds": ()}, "--seeds is"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)


def test_the_torus_is_as_square_as_can_be():
    assert [Config(workers=n).rows for n in (4, 8, 12, 16)] == [2, 2, 3, 4]
