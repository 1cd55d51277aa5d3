"""Checkpoints, logs and reports leave the files of the user alone."""

import jax
import numpy as np
import pytest

from jdml.train import Checkpointer, MetricsLog
from jdml.train.monitor.report import write_report


def test_a_step_with_other_files_is_not_removed(tmp_path, caplog):
    state = {"w": jax.device_put(np.ones(3, np.float32))}
    with Checkpointer(tmp_path, keep=1, best_metric="loss") as checkpointer:
        checkpointer.save(1, state, metrics={"loss": 4}, wait=True)
        mine = [tmp_path / "1/export.npz", tmp_path / "0/notes.txt", tmp_path / "old/notes.txt"]
        for file in mine:
            file.parent.mkdir(exist_ok=True)
            file.write_text("precious")
    with Checkpointer(tmp_path, keep=1, best_metric="loss") as checkpointer:
        checkpointer.restore(state)
        for step in (2, 3):
            checkpointer.save(step, state, metrics={"loss": 1 / step}, wait=True)
        assert checkpointer.steps() == [1, 3]
    assert all(file.read_text() == "precious" for file in mine)
    assert caplog.text.count("is kept, because it holds export.npz") == 1


@pytest.mark.parametrize("text", ["one line without an end", '{"a": 1}', "two\nlines"])
def test_another_file_is_not_taken_for_metrics(tmp_path, text):
    file = tmp_path / "metrics.jsonl"
    file.write_text(text)
    with pytest.raises(ValueError, match="is not a metrics log"):
        MetricsLog(file)
    with pytest.raises(ValueError, match="is not a metrics log"):
        write_report(tmp_path, {}, [])
    assert file.read_text() == text


@pytest.mark.parametrize("torn", ['{"st', '{"step": 1, "lo', "\0\0"])
def test_a_torn_first_row_is_replaced_and_nothing_beside_it(tmp_path, torn):
    (tmp_path / "metrics.jsonl").write_text(torn)
    (tmp_path / "metrics.draft").write_text("precious")
    with MetricsLog(tmp_path / "metrics.jsonl") as log:
        assert log.rows == []
    assert (tmp_path / "metrics.draft").read_text() == "precious"
