import sys
import types

import numpy as np
import pytest

from jdml.train import MetricsLog
from jdml.train.monitor.trackers import TensorBoard, WeightsAndBiases


def run(path, step, last, *trackers):
    with MetricsLog(path, step, trackers=trackers) as log:
        for number in range(step + 1, last + 1):
            log.append({"step": number, "loss": 1 / number})


@pytest.mark.slow
def test_tensorboard_shows_every_step_of_a_resumed_run_once(tmp_path):
    pytest.importorskip("tensorboard", reason="needs tensorboard: pip install tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    run(tmp_path / "metrics.jsonl", 0, 5, TensorBoard(tmp_path / "board"))
    with MetricsLog(
        tmp_path / "metrics.jsonl", 3, trackers=[TensorBoard(tmp_path / "board")]
    ) as log:
        for step in (4, 5):
            log.append({"step": step, "loss": 0.0})
        log.back_to(4)
        for step in (5, 6):
            log.append({"step": step, "loss": 0.0})
    events = EventAccumulator(str(tmp_path / "board"), size_guidance={"tensors": 0}).Reload()
    assert [event.step for event in events.Tensors("loss")] == [1, 2, 3, 4, 5, 6]


def test_tensorboard_replaces_only_its_own_file_and_only_by_a_complete_one(tmp_path):
    summary = pytest.importorskip("tensorboard.summary")
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "checkpoints/weights").write_text("precious")
    summary.Writer(str(tmp_path)).close()  # an event file of the user
    others = set(tmp_path.rglob("*"))
    run(None, 0, 2, TensorBoard(tmp_path))
    (first,) = set(tmp_path.rglob("*")) - others
    run(None, 0, 2, TensorBoard(tmp_path))
    (second,) = set(tmp_path.rglob("*")) - others
    assert second != first
    board = TensorBoard(tmp_path)
    with pytest.raises(KeyError):
        board.begin([{"loss": 1.0}])
    board.close()
    assert all(file.exists() for file in (second, *others))


def test_tensorboard_shows_each_value_of_a_metric(tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    with MetricsLog(None, trackers=[TensorBoard(tmp_path)]) as log:
        log.append({"step": 1, "load": [1.0, 2.0], "grid": np.array([[3], [4]]), "ok": True})
        with pytest.warns(UserWarning, match="leaves out 'note'"):
            log.append({"step": 2, "note": "text"})
    events = EventAccumulator(str(tmp_path)).Reload()
    found = {t: make_ndarray(events.Tensors(t)[0].tensor_proto) for t in events.Tags()["tensors"]}
    assert found == {"load/0": 1, "load/1": 2, "grid/0/0": 3, "grid/1/0": 4, "ok": 1}


class Run:
    """Like a run of Weights & Biases, it drops rows that would set its step counter back."""

    def __init__(self, run_id, rows):
        self.id, self.rows, self.axes, self.finished = run_id, rows, {}, False

    def define_metric(self, name, step_metric=None):
        self.axes[name] = step_metric

    def log(self, values, step=None):
        if step is None or step > len(self.rows):
            self.rows.append(values)

    def finish(self):
        self.finished = True


def test_weights_and_biases_goes_on_with_the_run_that_is_resumed(tmp_path, monkeypatch):
    runs, rows = [], []

    def init(*, id, resume, **arguments):
        runs.append((Run(id or "new", rows), resume, arguments["project"]))
        return runs[-1][0]

    monkeypatch.setitem(sys.modules, "wandb", types.SimpleNamespace(init=init))
    run(tmp_path / "metrics.jsonl", 0, 2, WeightsAndBiases("plots", tmp_path))
    run(tmp_path / "metrics.jsonl", 1, 3, WeightsAndBiases("plots", tmp_path))
    (first, of_new, project), (second, of_old, _) = runs
    assert (first.id, of_new, project, first.finished) == ("new", None, "plots", True)
    assert (second.id, of_old) == ("new", "allow")
    assert rows == [{"step": step, "loss": 1 / step} for step in (1, 2, 2, 3)]
    assert first.axes["*"] == second.axes["*"] == "step"


def test_a_missing_package_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ImportError, match="pip install wandb"):
        WeightsAndBiases("plots", tmp_path)
