"""``jdml islands``: its output, its exit status, and the models that it exports."""

import dataclasses
import json

import numpy as np
import pytest
from flax import nnx

from jdml.cli.main import main
from jdml.models import Transformer, TransformerConfig, load_pretrained, load_tokenizer
from jdml.sharding import make_mesh, presets
from jdml.sharding.paths import leaves_with_paths
from tests.islands.stored_job import MOVE, WEIGHTS, rewrite, stored_job


def islands(*arguments):
    main(["islands", *map(str, arguments)])


def refusal(capsys, *arguments):
    with pytest.raises(SystemExit, match="2"):
        islands(*arguments)
    (line,) = capsys.readouterr().err.splitlines()
    return line


def test_the_commands_read_a_store_and_leave_it_as_it_is(tmp_path, capsys):
    job, store = stored_job(tmp_path / "job"), tmp_path / "job"
    before = {file: file.stat().st_mtime_ns for file in store.rglob("*")}
    islands("status", store, "--json")
    assert [x["share"] for x in json.loads(capsys.readouterr().out)["islands"]] == [0.75, 0.25]
    islands("verify", store)
    assert capsys.readouterr().out.startswith("The store is sound: 5 records checked; 5 rounds")
    islands("export", store, "--out", tmp_path / "out")
    assert "after round 5 of 8" in capsys.readouterr().out
    with np.load(tmp_path / "out/weights.npz") as saved:
        np.testing.assert_equal(dict(saved), {k: x + 5 * MOVE for k, x in WEIGHTS.items()})
    assert {file: file.stat().st_mtime_ns for file in store.rglob("*")} == before

    rewrite(job, 5, digest="0")
    with pytest.raises(SystemExit, match="1"):
        islands("verify", store)
    assert "another digest" in refusal(capsys, "export", store, "--out", tmp_path / "other")
    assert not (tmp_path / "other").exists()


def test_mistakes_get_one_line(tmp_path, capsys):
    stored_job(store := tmp_path / "job")
    assert "has no run.json" in refusal(capsys, "status", tmp_path / "none")
    assert "a .png" in refusal(capsys, "status", store, "--picture", tmp_path / "a.txt")
    out = ("--out", tmp_path / "out")
    assert "leave them out" in refusal(capsys, "export", store, *out, "--dtype", "float16")


@pytest.mark.slow
def test_a_model_of_bytes_is_exported_with_a_tokenizer(tmp_path, capsys):
    config = TransformerConfig(num_layers=1, embed_dim=16, head_dim=4, mlp_dim=16)
    first = dict(leaves_with_paths(nnx.state(Transformer(config, rngs=nnx.Rngs(1)))))
    about = {"recipe": "train", "options": {"data": None}, "model": dataclasses.asdict(config)}
    job = stored_job(tmp_path / "job", first, scale=0.01, about=about)
    islands("export", tmp_path / "job", "--out", tmp_path / "out")
    mesh = make_mesh({"data": -1, "fsdp": 1, "model": 1})
    model = load_pretrained(tmp_path / "out", mesh, presets.fsdp_tensor())
    saved = {path: np.asarray(x) for path, x in leaves_with_paths(nnx.state(model))}
    np.testing.assert_equal(saved, job.arrays(job.newest()))
    text = "".join(map(chr, range(600))) + "語"
    tokenizer = load_tokenizer(tmp_path / "out")
    assert list(tokenizer.encode(text)) == list(text.encode())
    assert tokenizer.decode(list(text.encode())) == text
    capsys.readouterr()
    main(["generate", str(tmp_path / "out"), "def ", "--tokens", "2"])
    assert capsys.readouterr().out.startswith("def ")
