"""jdml's own parsers either read a damaged file rightly, or refuse it by name.

Try more seeds with ``SEEDS=0:100``.
"""

import json
import math
import os
import random
import shutil
from pathlib import Path

import numpy as np
import pytest
import safetensors as reference
import safetensors.numpy
from etils import epath
from jax.sharding import PartitionSpec as P

from jdml.islands.inspection.status import status
from jdml.islands.job.reader import find_job
from jdml.islands.store import open_store
from jdml.partition.sources import libsvm_text
from jdml.partition.sources.libsvm import read_libsvm
from jdml.runtime.printable import printable
from jdml.sharding import load_specs, save_specs
from jdml.train.monitor.log_reader import LogReader
from jdml.train.monitor.log_summary import summarize_file
from jdml.train.monitor.metrics_log import read_metrics
from jdml.train.saving import record
from jdml.weight_files.folder import Place, shards_of
from jdml.weight_files.safetensors import DTYPES, read_header
from tests.support.fuzzing import damage_bytes, damage_json

STORED_JOB = Path(__file__).parent / "released/stored/0.2/four_islands"


@pytest.fixture(params=range(*map(int, os.environ.get("SEEDS", "0:1").split(":"))))
def rng(request):
    return random.Random(request.param)


def attempt(read, file, data):
    """Returns what ``read(file)`` makes of the data, or None after a clear refusal."""
    file.write_bytes(data)
    try:
        return read(file)
    except ValueError as error:
        message = str(error)
    assert file.name in message, (message, data)
    assert message == printable(message), data
    return None


def test_safetensors_are_read_as_by_their_own_package(rng, tmp_path):
    tensors = {"a": np.float32([[1, 2], [3, 4]]), "b": np.int8([5, 6]), "c": np.zeros(0)}
    whole = safetensors.numpy.save(tensors, {"format": "pt"})
    length = int.from_bytes(whole[:8], "little")
    file = epath.Path(tmp_path / "model.safetensors")
    for _ in range(200):
        header = damage_json(rng, whole[8 : 8 + length])
        data = len(header).to_bytes(8, "little") + header + whole[8 + length :]
        data = damage_bytes(rng, whole) if rng.random() < 0.2 else data
        entries = attempt(read_header, file, data)
        try:
            expected = {name: bytes(x["data"]) for name, x in reference.deserialize(data)}
        except reference.SafetensorError:
            # jdml also lists tensors of unknown dtypes, and Python's JSON allows more than Rust's.
            known = [x for x in (entries or {}).values() if x.dtype in DTYPES]
            stored = b"".join(
                Place(file, x).read().tobytes() for x in sorted(known, key=lambda x: x.start)
            )
            assert not entries or len(known) < len(entries) or data.endswith(stored), data
        else:
            assert entries is not None, data
            assert {x: Place(file, entries[x]).read().tobytes() for x in entries} == expected


def test_an_index_of_shards(rng, tmp_path):
    (tmp_path / "a.safetensors").touch()
    whole = json.dumps({"weight_map": dict.fromkeys("vw", "a.safetensors")}).encode()
    for _ in range(50):
        shards = attempt(shards_of, tmp_path / "index.json", damage_json(rng, whole))
        assert shards in (None, [tmp_path / "a.safetensors"])


def test_both_parsers_of_libsvm_agree(rng, tmp_path):
    whole = b"+1 1:0.5 3:-2e3 # note\n-1 qid:4 2:+.25 10:7.\n\n0 5:1E-2\n"
    for _ in range(50):
        data = damage_bytes(rng, whole)
        if attempt(read_libsvm, tmp_path / "rows.txt", data) is not None and data.isascii():
            slow = libsvm_text._parse_line_by_line(data)
            np.testing.assert_equal(tuple(libsvm_text.parse(data)), tuple(slow), repr(data))


def test_a_damaged_record_is_never_believed(rng):
    fields = {"format": record.FORMAT, "step": 3, "leaves": {"w": {"shape": [2]}}, "extra": [None]}
    whole = json.dumps(record.seal(fields)).encode()
    for _ in range(300):
        try:
            assert record.unseal(damage_json(rng, whole)) == fields
        except ValueError:
            continue


def test_specs(rng, tmp_path):
    params = {"a": np.zeros((2, 2)), "b": {"c": np.zeros(2)}}
    file = tmp_path / "specs.json"
    save_specs({"a": P(("data", "fsdp"), None), "b": {"c": P("model")}}, file)
    whole = file.read_bytes()
    for _ in range(200):
        specs = attempt(lambda file: load_specs(file, params), file, damage_json(rng, whole))
        for entry in (*specs["a"], *specs["b"]["c"]) if specs else ():
            axes = entry if isinstance(entry, tuple) else [entry or ""]
            assert all(isinstance(axis, str) for axis in axes)


def test_metrics_logs(rng, tmp_path):
    rows = [json.dumps({"step": n, "loss": 0.5, "norms": [1, 2]}).encode() for n in range(1, 5)]
    file = tmp_path / "metrics.jsonl"
    for _ in range(80):
        lines = rows.copy()
        number = rng.randrange(len(lines))
        lines[number] = damage_json(rng, lines[number])
        data = b"\n".join([*lines, b""])
        read = attempt(read_metrics, file, data)
        assert all(math.isfinite(row["step"]) for row in read or ())
        summary = summarize_file(LogReader(file), len(data), updates_cache=False)
        assert summary.num_rows >= len(rows) - 1


@pytest.mark.slow
def test_the_messages_of_islands(rng, tmp_path):
    folder = Path(shutil.copytree(STORED_JOB, tmp_path / "store"))
    store, files = open_store(folder), sorted(folder.rglob("*.json"))
    for _ in range(60):
        file = rng.choice([folder / "run.json", rng.choice(files), rng.choice(files)])
        whole = file.read_bytes()
        attempt(lambda _: str(status(find_job(store))), file, damage_json(rng, whole))
        file.write_bytes(whole)
