"""Files beyond the limits of ``docs/reference/limits.md`` are refused by name."""

import json

import numpy as np
import pytest
from etils import epath

import jdml
from jdml.models import load_tokenizer
from jdml.partition.sources import libsvm
from jdml.runtime import bounded_json
from jdml.sharding import load_specs
from jdml.train.monitor.log_reader import LogReader
from jdml.train.saving.folder import record_path
from jdml.weight_files.folder import shards_of
from jdml.weight_files.safetensors import read_header

DEEP = "[" * 100_000
A = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}
B = A | {"data_offsets": [8, 16]}


@pytest.mark.parametrize(
    ("header", "message"),
    [
        ({"a": A, "b": B | {"data_offsets": [4, 12]}}, "gives b bytes of another tensor"),
        ({"b": B}, "gives b a gap before it"),
        ({"a": A}, r"it has \d+ bytes, but its header lists"),
        ({"a": A, "b": B, "__metadata__": {"k": [1]}}, "other than an object of strings"),
        ({"a": A | {"shape": [10**18] * 30_000}, "b": B}, "gives a more than 64 dims"),
        (DEEP, "nested too deeply"),
    ],
    ids=["overlap", "gap", "rest", "metadata", "dims", "deep"],
)
def test_safetensors_headers(header, message, tmp_path):
    text = (header if isinstance(header, str) else json.dumps(header)).encode()
    file = epath.Path(tmp_path / "model.safetensors")
    file.write_bytes(len(text).to_bytes(8, "little") + text + bytes(16))
    with pytest.raises(ValueError, match=rf"model\.safetensors: .*{message}"):
        read_header(file)


@pytest.mark.parametrize(
    "read",
    [
        shards_of,
        lambda file: load_specs(file, {}),
        lambda file: LogReader(file).read_tail(10**6, 0),
    ],
    ids=["index", "specs", "log"],
)
def test_deep_and_large_json(read, tmp_path, monkeypatch):
    file = tmp_path / "some.json"
    file.write_text(DEEP + "\n")
    with pytest.raises(ValueError, match=r"some\.json.*(nested too deeply|not a metrics log)"):
        read(file)
    monkeypatch.setattr(bounded_json, "MAX_BYTES", 1000)
    with pytest.raises(ValueError, match=r"some\.json.*too large"):
        read(file)


@pytest.mark.slow
def test_a_tokenizer_is_checked_before_transformers_reads_it(tmp_path):
    pytest.importorskip("transformers")
    (tmp_path / "tokenizer.json").write_text(DEEP)
    with pytest.raises(ValueError, match=r"tokenizer\.json: nested too deeply"):
        load_tokenizer(tmp_path)


def test_a_long_line_of_libsvm(tmp_path, monkeypatch):
    monkeypatch.setattr(libsvm, "PARSED_AT_ONCE", 10)
    monkeypatch.setattr(libsvm, "MAX_LINE_BYTES", 100)
    (tmp_path / "rows").write_text("1 1:1\n" + "1" * 200)
    with pytest.raises(ValueError, match="rows, line 2: longer than 100 bytes"):
        libsvm.read_libsvm(tmp_path / "rows")


@pytest.mark.slow
def test_a_deep_record_does_not_prevent_the_fallback(tmp_path):
    with jdml.train.Checkpointer(tmp_path) as checkpointer:
        for step in (1, 2):
            checkpointer.save(step, {"w": np.float32([step])}, wait=True)
        record_path(tmp_path, 2).write_text(DEEP)
        with pytest.warns(jdml.CheckpointWarning, match=r"record\.json: nested too deeply"):
            restored = checkpointer.restore({"w": np.float32([0])})
    assert (restored.step, restored.state["w"]) == (1, 1)
