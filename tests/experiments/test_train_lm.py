"""The transformer trains on a TPU with int8 gradients, beside its exact baseline."""

import pytest

from tests.experiments.running import read_rows, run_experiment
from tests.support.accelerators import as_accelerators

OPTIONS = """
--model.num-layers 1 --model.embed-dim 32 --model.num-heads 2 --model.num-kv-heads 2
--model.head-dim 16 --model.mlp-dim 64 --seq-len 16 --steps 4 --eval-batches 1 --sample-tokens 0
"""


@pytest.mark.slow
def test_both_runs_use_all_chips_and_reach_the_same_loss(tmp_path, monkeypatch):
    monkeypatch.setattr("jdml.cli.environment.for_compilation_cache", lambda _: {})
    with as_accelerators("v5e") as chip:
        run_experiment("train_lm", OPTIONS, tmp_path)
    assert [step.num_devices for step in chip.steps if step.num_runs] == [8, 8]
    exact, int8 = (read_rows(tmp_path / x / "metrics.jsonl")[-1] for x in ("exact", "int8-256-ef"))
    assert int8["val_loss"] == pytest.approx(exact["val_loss"], rel=0.01)  # rounding to 8 bits
    assert int8["bytes_sent"] < exact["bytes_sent"]
