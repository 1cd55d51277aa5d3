"""``jdml islands``: its output, its exit status, and the models that it exports."""

import dataclasses
import json
import shutil

import numpy as np
import pytest
from flax import nnx

from jdml.cli.main import main
from jdml.islands import write_key
from jdml.models import TransformerConfig, load_pretrained
from jdml.models.pretrained.quantized_shapes import abstract_decoder
from jdml.recipes.export.byte_tokenizer import ByteTokenizer
from jdml.sharding import make_mesh, presets
from jdml.sharding.paths import leaves_with_paths
from tests.islands.stored_job import MOVE, WEIGHTS, rewrite, stored_job
from tests.recipes import trained_runs


def islands(*arguments):
    main(["islands", *map(str, arguments)])


def refusal(capsys, *arguments):
    capsys.readouterr()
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
    assert capsys.readouterr().out.startswith("The store is intact: 5 records checked; 5 rounds")
    islands("export", store, "--out", tmp_path / "out")
    assert "after round 5 of 8" in capsys.readouterr().out
    with np.load(tmp_path / "out/weights.npz") as saved:
        np.testing.assert_equal(dict(saved), {k: x + 5 * MOVE for k, x in WEIGHTS.items()})
    assert {file: file.stat().st_mtime_ns for file in store.rglob("*")} == before

    rewrite(job, 5, digest="0")
    with pytest.raises(SystemExit, match="1"):
        islands("verify", store)
    assert "--round 4" in refusal(capsys, "export", store, "--out", tmp_path / "other")
    assert not (tmp_path / "other").exists()
    islands("export", store, "--out", tmp_path / "other", "--round", 4)
    assert "after round 4 of 8" in capsys.readouterr().out


@pytest.mark.parametrize("lost", [4, 5])
def test_a_lost_record_is_not_taken_for_the_end_of_the_job(tmp_path, capsys, lost):
    stored_job(store := tmp_path / "job")
    (store / f"rounds/{lost:08d}.json").unlink()
    export = ("export", store, "--out", tmp_path / "out")
    assert f"{lost}.json is missing; --round {lost - 1} gives" in refusal(capsys, *export)
    islands(*export, "--round", lost - 1)
    assert f"after round {lost - 1} of 8" in capsys.readouterr().out
    assert f"{lost}.json is missing" in refusal(capsys, "status", store)
    with pytest.raises(SystemExit, match="1"):
        islands("verify", store)
    assert "Problems: 1." in capsys.readouterr().out


def test_a_round_before_the_stored_models_is_refused_with_the_oldest_one(tmp_path, capsys):
    stored_job(store := tmp_path / "job", anchors=(3,))
    export = ("export", store, "--out", tmp_path / "out", "--round", 1)
    assert "give round 3 or a later one" in refusal(capsys, *export)


def test_mistakes_get_one_line(tmp_path, capsys):
    stored_job(store := tmp_path / "job")
    assert "has no run.json" in refusal(capsys, "status", tmp_path / "none")
    assert "a .png" in refusal(capsys, "status", store, "--picture", tmp_path / "a.txt")
    out = ("--out", tmp_path / "out")
    assert "leave them out" in refusal(capsys, "export", store, *out, "--dtype", "float16")


def weights_of(folder):
    mesh = make_mesh({"data": -1, "fsdp": 1, "model": 1})
    model = load_pretrained(folder, mesh, presets.fsdp_tensor())
    return {path: np.asarray(x) for path, x in leaves_with_paths(nnx.state(model))}


def test_export_and_generate_take_the_encrypted_store_of_a_pre_training(tmp_path, capsys):
    shape = TransformerConfig(num_layers=1, embed_dim=16, num_heads=2, head_dim=8, mlp_dim=32)
    mesh = make_mesh({"data": -1, "fsdp": 1, "model": 1})
    leaves = leaves_with_paths(nnx.state(abstract_decoder(shape, mesh, presets.fsdp_tensor())))
    about = {"recipe": "train", "options": {}, "model": dataclasses.asdict(shape)}
    write_key(key := tmp_path / "key")
    weights = {path: np.zeros(x.shape, np.float32) for path, x in leaves}
    stored_job(
        store := tmp_path / "job", weights, files=ByteTokenizer.files(), key=key, about=about
    )
    islands("export", store, "--key", key, "--arrays", "--out", out := tmp_path / "out")
    main(["export", str(store), "--key", str(key), "--out", str(out)])
    assert {x.flat[0] for x in weights_of(out).values()} == {5 * MOVE}
    main(["generate", str(store), "Hi", "--tokens", "1", "--key", str(key), "--round", "4"])
    assert "after round 4 of 8" in capsys.readouterr().err
    assert "did not write" in refusal(capsys, "export", store, "--key", key, "--out", store)


@pytest.mark.slow
def test_the_export_of_a_fine_tuning_is_the_model_that_its_island_saved(
    tmp_path_factory, tmp_path, capsys
):
    store, own, out, base = (tmp_path / name for name in ("store", "own", "out", "base"))
    trained_runs.jdml("export", trained_runs.base_model(tmp_path_factory), "--out", base)
    rows = [{"prompt": f"{n}?", "completion": f"{n * n}"} for n in range(40)]
    (tmp_path / "data.jsonl").write_text("\n".join(map(json.dumps, rows)))
    trained_runs.jdml(
        "finetune --steps 4 --seq-len 64 --samples 0 --rank 2 --alpha 16 --targets query",
        f"--model {base} --data {tmp_path}/data.jsonl --out {own}",
        f"--islands.store {store} --islands.name home --islands.every 2",
    )
    assert "is made from" in refusal(capsys, "export", store, "--out", base)
    copy = ("--model", shutil.copytree(base, tmp_path / "copy"))
    assert "did not write" in refusal(capsys, "export", store, *copy, "--out", own / "model")

    moved = base.rename(tmp_path / "moved")
    assert "give the path on this machine" in refusal(capsys, "export", store, "--out", out)
    assert "started from" in refusal(capsys, "export", store, *copy, "--out", moved)
    trained_runs.jdml("export", own, *copy, "--out", out)
    islands("export", store, "--out", out, "--model", moved)
    assert "has different weights" in refusal(capsys, "export", store, "--out", out, "--model", out)
    found, expected, first = weights_of(out), weights_of(own / "model"), weights_of(moved)
    assert max(np.abs(found[path] - first[path]).max() for path in first) > 1e-4
    for path, x in expected.items():  # the adapters are merged by other programs
        np.testing.assert_allclose(found[path], x, rtol=0, atol=1e-6)
    names = {file.name for file in (own / "model").iterdir()}
    assert {file.name for file in out.iterdir()} == names | {"adapters"}
    trained_runs.jdml("export", own, *copy, "--out", out)  # each takes the folder of the other
