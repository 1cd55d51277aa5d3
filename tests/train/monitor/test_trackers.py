import sys

import numpy as np
import pytest

from jdml.train import MetricsLog
from jdml.train.monitor.trackers import TensorBoard, WeightsAndBiases


def run(path, step, last, *trackers):
    with MetricsLog(path, step, trackers=trackers) as log:
        for number in range(step + 1, last + 1):
            log.append({"step": number, "loss": 1 / number})


@pytest.mark.slow
def test_tensorboard_follows_the_log_through_kills_and_rewinds(tmp_path):
    pytest.importorskip("tensorboard", reason="needs tensorboard: pip install tensorboard")
    from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator

    path, board = tmp_path / "metrics.jsonl", tmp_path / "board"
    board.mkdir()
    running = EventAccumulator(str(board), size_guidance={"tensors": 0})

    def assert_shows(losses):
        for reader in (running, EventAccumulator(str(board), size_guidance={"tensors": 0})):
            shown = [(x.step, x.tensor_proto.float_val[0]) for x in reader.Reload().Tensors("loss")]
            assert shown == list(enumerate(np.float32(losses), 1))

    run(path, 0, 400, TensorBoard(board))
    losses = [1 / step for step in range(1, 401)]
    assert_shows(losses)
    (first,) = board.iterdir()
    torn = first.read_bytes()[:-1000]
    first.write_bytes(torn)
    with MetricsLog(path, 398, trackers=[TensorBoard(board)]) as log:
        log.append({"step": 399, "loss": 7.0})
        assert_shows([*losses[:398], 7])
        log.back_to(50)
        log.append({"step": 51, "loss": 8.0})
    assert_shows([*losses[:50], 8])
    assert torn.startswith(first.read_bytes())  # the old events were not written again
    path.write_text('{"step": 1, "loss": 3}\n{"step": 2, "loss": 4}\n')  # another run
    run(path, 2, 2, TensorBoard(board))
    running = EventAccumulator(str(board))
    assert_shows([3, 4])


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


def test_a_missing_package_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ImportError, match="pip install wandb"):
        WeightsAndBiases("plots", tmp_path)
