"""The experiment to copy trains with each method, also on a TPU, and draws their comparison."""

import pytest

from experiments.refusal import RefusalError
from experiments.your_model import run
from tests.experiments.running import read_rows, run_experiment
from tests.support.accelerators import as_accelerators


@pytest.mark.slow
def test_all_methods_learn_and_send_what_they_should(tmp_path, capsys, monkeypatch):
    with as_accelerators("v5e") as chip:
        run_experiment("your_model", "--steps 40", tmp_path)
    assert {step.num_devices for step in chip.steps if step.num_runs} == {8}
    logs = {x: read_rows(tmp_path / x / "metrics.jsonl") for x in ("exact", "int8", "admm")}
    assert all(len(rows) == 40 and rows[-1]["val_accuracy"] > 0.85 for rows in logs.values())
    exact, int8, admm = (rows[-1]["bytes_sent"] for rows in logs.values())
    assert exact / int8 > 2.5  # 4, less the scales and the padding of small arrays
    assert exact / admm == pytest.approx(10, rel=0.02)  # it also sends its residuals' norms
    for baseline in ("local", "large-batch"):
        last = read_rows(tmp_path / baseline / "metrics.jsonl")[-1]
        assert last["bytes_sent"] == pytest.approx(admm, rel=0.02)
    assert "admm: validation loss" in capsys.readouterr().out
    assert (tmp_path / "comparison.png").stat().st_size > 10_000

    monkeypatch.setattr("jax.config.update", lambda *_: None)  # the devices exist already
    with pytest.raises(RefusalError, match="Got --seed 7, but"):
        run.main(run.Config(out=tmp_path, steps=40, seed=7))
