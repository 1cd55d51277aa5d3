"""The random-partition experiment in a small run."""

import pytest

from experiments.random_partition.config import Config
from tests.experiments.running import assert_reported, read_rows, run_experiment

TINY = """
--workers 2 --seeds 0 --width 8 --blocks 2 --steps 4 --local-steps 2 --batch 8
--learning-rates 0.01 --backbones 0 0.5
"""


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("random_partition", TINY, tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    last = {row["division"]: row for row in rows if row["step"] == 4}
    # Partitioning by tensor and by layer computes the same network as one device.
    for name in ("by tensor", "by layer"):
        assert last[name]["loss"] == pytest.approx(last["one device"]["loss"], rel=1e-5)
    # In each step, a stage sends two micro-batches of 4 × 8 values and nothing in its other ticks.
    # The gradients of the first and last layer are all-reduced, with three scalars.
    ends = (64 * 8 + 8) + (8 * 10 + 10)
    assert last["by layer"]["bytes_sent"] == 4 * 4 * (2 * 4 * 8 + ends + 3)
    # A subnet has 4 of 8 units. In each of two rounds it is sent to one other worker, with the
    # losses.
    subnet = (64 * 4 + 4) + 2 * (4 * 4 + 4) + (4 * 10 + 10)
    assert last["at random, backbone 0%"]["bytes_sent"] == 2 * (4 * subnet + 4 * 2)
    assert last["at random, backbone 50%"]["bytes_sent"] > 2 * 4 * subnet
    # Local SGD can afford one all-reduce of the network with these bytes, but not two.
    network = ends + 2 * (8 * 8 + 8)
    baseline_bytes = last["local SGD, H = 4"]["bytes_sent"]
    assert baseline_bytes == 4 * network + 4 * 4  # with the loss of each step
    assert baseline_bytes <= last["at random, backbone 50%"]["bytes_sent"] < 2 * baseline_bytes
    assert_reported(tmp_path, last, "random_partition")


@pytest.mark.slow
def test_more_workers_than_layers_hold_replicas_of_the_pipeline(tmp_path):
    run_experiment("random_partition", f"{TINY} --workers 4 --backbones 1", tmp_path)
    losses = {row["division"]: row["loss"] for row in read_rows(tmp_path / "metrics.jsonl")}
    assert losses["by layer"] == pytest.approx(losses["one device"], rel=1e-5)


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"steps": 25}, "--steps 25 must be a multiple"),
        ({"blocks": 3}, "--blocks 3 must be a multiple of 4 workers"),
        ({"batch": 6}, "--batch 6 must be a multiple of 4 workers"),
        ({"width": 0}, "--width must be at least 1"),
    ],
)
def test_refused(kwargs, message):
    with pytest.raises(ValueError, match=message):
        Config(**kwargs)
