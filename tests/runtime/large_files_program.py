"""Writes long logs and large exports to emulated buckets, in a network without other hosts."""

import gc
import io
import sys
from unittest import mock

import numpy as np
import pytest
from safetensors.numpy import load

from benchmarks.harness.emulator import emulators, stay_alone
from jdml.runtime import storage


def check_log(root):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    from jdml.train import MetricsLog, TensorBoard, read_metrics

    path, board = root / "metrics.jsonl", root / "board"
    rows = [{"step": step, "loss": step, "x" * 10_000: 0} for step in range(1, 601)]
    with MetricsLog(path) as log:
        for row in rows:
            log.append(row)
            if row["step"] == 590:
                log.flush()
    with mock.patch.object(storage, "read_between", wraps=storage.read_between) as read:
        with MetricsLog(path, 590) as log:
            log.append({"step": 591})
        storage.remove_file(root / ".metrics.jsonl.prefix-1")  # as in a copy of the log
        with MetricsLog(path, 591) as log:
            log.append({"step": 592})
        assert sum(x.args[2] - x.args[1] for x in read.call_args_list) < 2e6
    assert log.rows == read_metrics(path) == [*rows[:590], {"step": 591}, {"step": 592}]
    with mock.patch("jdml.train.monitor.trackers._MAX_BUCKET_FILE_BYTES", 25_000):
        for step in (8, 5):
            with MetricsLog(path, step, trackers=[TensorBoard(board)]) as log:
                log.append({"step": step + 1, "loss": 0})
    assert read_metrics(path) == [*rows[:5], {"step": 6, "loss": 0}]
    with storage.fetched(board) as local:
        events = EventAccumulator(str(local)).Reload().Tensors("loss")
    assert [x.tensor_proto.float_val[0] for x in events] == [1, 2, 3, 4, 5, 0]


def check_export(root):
    from jdml.weight_files import write_arrays
    from tests.weights.tensors import drawn, trainer_of

    def interrupted():
        yield -x
        raise KeyboardInterrupt

    x = drawn(1400, 1000)
    storage.UPLOAD_PART = 5 << 20
    trainer = trainer_of({"x": x})
    with mock.patch("tempfile.tempdir", "/missing"):
        file = trainer.export(root / "source")
        storage.replace_text(root / "source/config.json", "{}")
        for number in (1, 2):
            copy = trainer.export(root / "copy", like=file.parent, config={"number": number})
        write_arrays.write_npz(root / "x.npz", {"x": x[0]})
    assert {x.name for x in copy.parent.iterdir()} == {"config.json", copy.name}
    with pytest.raises(KeyboardInterrupt):
        write_arrays.write_safetensors(
            copy, {"x": write_arrays.Tensor(x.shape, x.dtype, interrupted)}, {}
        )
    gc.collect()
    np.testing.assert_array_equal(load(copy.read_bytes())["x"], x)
    np.testing.assert_array_equal(np.load(io.BytesIO((root / "x.npz").read_bytes()))["x"], x[0])


if __name__ == "__main__":
    stay_alone()
    with emulators():
        from fsspec.asyn import AsyncFileSystem
        from gcsfs.core import GCSFileSystem

        GCSFileSystem._mv_file = AsyncFileSystem._mv_file  # the emulator can only copy and delete
        for scheme in sys.argv[1:]:
            check_log(storage.as_path(f"{scheme}://bucket/log"))
            check_export(storage.as_path(f"{scheme}://bucket/export"))
