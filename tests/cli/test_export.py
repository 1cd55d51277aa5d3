"""``jdml export`` and ``jdml generate`` with the folders that the two commands leave."""

import errno
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from jdml.cli.main import main
from jdml.recipes.export.save import protect_inputs
from jdml.weight_files import staging
from tests.recipes import trained_runs
from tests.support.compiling import child_environment
from tests.support.marks import with_emulators
from tests.support.pretrained_folder import TEMPLATE

pytest.importorskip("transformers")
pytest.importorskip("grain")

ROOT = Path(__file__).parents[2]
ASK = ("Why?", "--temperature", 2, "--tokens", 16)  # a few random bytes may form no character


def jdml(capsys, *words):
    main(list(map(str, words)))
    return capsys.readouterr()


def refusal(capsys, *words):
    with pytest.raises(SystemExit, match="2"):
        jdml(capsys, *words)
    return capsys.readouterr().err


def content(folder):
    """The files of a folder, without the header of the weights, which says who wrote them."""
    files = {x.name: x.read_bytes() for x in folder.iterdir() if x.is_file()}
    files.pop("adapter_config.json", None)  # it has the path of the base model
    return {
        name: x[8 + int.from_bytes(x[:8], "little") :] if name.endswith(".safetensors") else x
        for name, x in files.items()
    }


@pytest.fixture(scope="module")
def fine_tuning(tmp_path_factory):
    """Workers with adapters of their own, int8 and a new template; all has moved since."""

    def create(folder):
        shutil.copytree(trained_runs.base_model(tmp_path_factory), (first := folder / "a") / "base")
        (first / "own.jinja").write_text("Mine." + TEMPLATE)
        rows = [{"prompt": f"{n}?", "completion": f"{n * n}"} for n in range(40)]
        (first / "data.jsonl").write_text("\n".join(map(json.dumps, rows)))
        trained_runs.jdml(
            "finetune --steps 3 --save-every 1 --seq-len 64 --samples 0 --rank 2 --targets query",
            f"--method local --every 2 --frozen-dtype int8 --model {first}/base --out {first}/run",
            f"--data {first}/data.jsonl --template {first}/own.jinja",
        )
        (first / "own.jinja").unlink()
        first.rename(folder / "moved")

    return trained_runs.build_once(tmp_path_factory, "moved-fine-tuning", create) / "moved"


def test_a_checkpoint_or_its_adapters_give_the_model_that_the_run_saved(
    fine_tuning, tmp_path, capsys
):
    run, base = fine_tuning / "run", ("--model", fine_tuning / "base")
    answer = jdml(capsys, "generate", run, *ASK)
    assert "step 3 of 3" in answer.err
    assert answer.out.strip()
    for source in (run, run / "adapters"):
        assert "step 3" in jdml(capsys, "export", source, *base, "--out", tmp_path).err
        assert content(tmp_path) == content(run / "model")
        assert content(tmp_path / "adapters") == content(run / "adapters")
        other = ("--model", run / "model")
        assert "different weights" in refusal(capsys, "export", source, *other, "--out", tmp_path)
    assert jdml(capsys, "generate", run / "adapters", *base, *ASK).out == answer.out

    assert "step 2 of 3" in jdml(capsys, "export", run, *base, "--step", 2, "--out", tmp_path).err
    assert content(tmp_path) != content(run / "model")
    assert "--model" in refusal(capsys, "export", run, "--step", 2, "--out", tmp_path)
    # Without the base model, the last step is taken from model/.
    assert "cannot be used" in jdml(capsys, "export", run, "--out", tmp_path).err
    assert (content(tmp_path), content(tmp_path / "adapters")) == (content(run / "model"), {})


@pytest.mark.slow
def test_a_run_that_recorded_no_step_and_kept_no_tokenizer(fine_tuning, tmp_path, capsys):
    run, out = shutil.copytree(fine_tuning / "run", tmp_path / "run"), tmp_path / "out"
    shutil.rmtree(run / "tokenizer")
    for file in (run / "adapters").iterdir():
        if not file.name.startswith("adapter_"):
            file.unlink()
    for file in run.glob("*/*.safetensors"):
        file.write_bytes(file.read_bytes().replace(b"jdml.result.1", b"anything.else"))
    base, other = ("--model", fine_tuning / "base"), ("--model", run / "model")
    for source, said in ((run, "step 3 of 3"), (run / "adapters", "may be older")):
        assert said in jdml(capsys, "export", source, *base, "--out", out).err
        assert content(out) == content(run / "model")
        assert "different weights" in refusal(capsys, "export", source, *other, "--out", out)
    assert "may be older" in jdml(capsys, "generate", run, *ASK).err


@pytest.mark.slow
def test_an_export_replaces_only_an_export(fine_tuning, tmp_path, capsys):
    (tmp_path / "notes.txt").write_text("mine")
    for out in (tmp_path, fine_tuning / "base", fine_tuning / "run/model"):
        before = content(out)
        assert "did not write" in refusal(capsys, "export", fine_tuning / "run", "--out", out)
        assert content(out) == before


@pytest.mark.slow
def test_a_failed_export_leaves_the_earlier_model_and_adapters(
    fine_tuning, tmp_path, capsys, monkeypatch
):
    export = ("export", fine_tuning / "run", "--model", fine_tuning / "base", "--out", tmp_path)
    jdml(capsys, *export)
    before, write = (content(tmp_path), content(tmp_path / "adapters")), staging.write_safetensors

    def fail_for_adapters(path, *arguments):
        if "adapters" in path.parts:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(path, *arguments)

    monkeypatch.setattr(staging, "write_safetensors", fail_for_adapters)
    with pytest.raises(OSError, match="No space"):
        jdml(capsys, *export, "--step", 2)
    assert (content(tmp_path), content(tmp_path / "adapters")) == before


@pytest.mark.slow
def test_each_method_of_a_pre_training(tmp_path_factory, tmp_path, capsys):
    run = trained_runs.pretrained(tmp_path_factory) / "run"
    said = jdml(capsys, "export", run, "--out", tmp_path).err
    assert str(run / "int8-256-ef/checkpoints") in said
    assert str(run / "exact") in said
    assert content(tmp_path) == content(run / "model")
    jdml(capsys, "export", run / "exact", "--out", tmp_path)
    assert content(tmp_path) != content(run / "model")


@pytest.mark.slow
def test_a_checkpoint_gives_the_result_of_its_method(tmp_path, capsys):
    (tmp_path / "text.txt").write_text(trained_runs.TEXT)
    run, line = tmp_path / "run", trained_runs.train_line(tmp_path)
    trained_runs.jdml("train", line, "--method elastic --every 2 --out", run)
    jdml(capsys, "export", run, "--out", tmp_path / "out")
    assert content(tmp_path / "out") == content(run / "model")


@pytest.mark.slow
def test_no_command_replaces_what_another_run_began_from(tmp_path_factory, tmp_path, capsys):
    shared, out = trained_runs.pretrained(tmp_path_factory), tmp_path / "out"
    run = shutil.copytree(shared / "run", tmp_path / "run")
    jdml(capsys, "export", run, "--out", out)
    (links := tmp_path / "links").mkdir()  # as in the cache of a hub
    for file in out.iterdir():
        (links / file.name).symlink_to(file)
    assert "is made from" in refusal(capsys, "export", links, "--dtype", "float16", "--out", out)

    (user := tmp_path / "fine-tuning").mkdir()
    protect_inputs([links, run / "model"], [user])
    before = content(out), content(run / "model")
    jdml(capsys, "export", run, "--out", out)  # a script may repeat the same export
    other = ("export", run / "exact", "--out", os.path.relpath(out))
    assert f"{user} started from" in refusal(capsys, *other)
    longer = trained_runs.train_line(shared).replace("--steps 8", "--steps 9").split()
    assert f"{user} started from" in refusal(capsys, "train", *longer, "--out", run)
    assert (content(out), content(run / "model")) == before
    user.rmdir()
    jdml(capsys, *other)
    assert content(out) != before[0]


def from_bucket_to_bucket(folder):
    import fsspec

    from jdml.runtime.storage import as_path

    fsspec.filesystem("s3").put(str(folder / "run"), "bucket/run", recursive=True)
    for source in ("s3://bucket/run", "s3://bucket/run/adapters"):
        main(["export", source, "--model", str(folder / "base"), "--out", "s3://bucket/out"])
        weights = as_path("s3://bucket/out/model.safetensors").read_bytes()
        assert weights.endswith(content(folder / "run/model")["model.safetensors"])
    main(["generate", "s3://bucket/run", *map(str, ASK)])


@pytest.mark.slow
class TestWithEmulators:
    pytestmark = with_emulators

    def test_a_run_and_its_export_in_a_bucket(self, fine_tuning):
        environment = child_environment() | {"PYTHONPATH": str(ROOT)}
        subprocess.run([sys.executable, __file__, fine_tuning], check=True, env=environment)


if __name__ == "__main__":
    from benchmarks.harness.emulator import emulators, stay_alone

    stay_alone()
    with emulators():
        from_bucket_to_bucket(Path(sys.argv[1]))
