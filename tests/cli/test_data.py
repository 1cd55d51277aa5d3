"""``jdml data show`` and ``jdml data prepare``."""

import json
import os
import shlex
from pathlib import Path

import pytest

from jdml.cli.data import command
from jdml.models.pretrained.load import pretrained_config
from jdml.recipes.data.documents import tokenize_dataset
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.options import parse
from tests.support.pretrained_folder import write_model


@pytest.fixture
def files(tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    Path("model").mkdir()
    write_model(Path("model"))
    rows = ({"question": f"What follows {n}?", "answer": str(n + 1)} for n in range(40))
    Path("chats.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("run.yaml").write_text("model: model\ndata: chats.jsonl\nsteps: 5\nschedule.peak: 1e-4")


@pytest.mark.usefixtures("files")
def test_show_marks_the_answers_and_leaves_nothing(capsys):
    command(["show", "chats.jsonl", "--model", "model", "--documents", "2"])
    shown = capsys.readouterr().out
    assert shown.startswith("chats.jsonl: 40 documents")
    assert [part.partition("<")[0] for part in shown.split("⟦")[1:]] == ["1", "40"]
    Path("chats.jsonl").write_text(
        json.dumps({"text": "tide " * 8000})
    )  # one row, beyond the model
    command(["show", "chats.jsonl", "--model", "model", "--template", "none", "--seq-len", "64"])
    shown = capsys.readouterr().out
    assert "longest 40,000\n  too long for --seq-len 64: 1 " in shown
    assert len(shown) < 10_000
    assert sorted(os.listdir()) == ["chats.jsonl", "model", "run.yaml"]


@pytest.mark.slow
@pytest.mark.usefixtures("files")
def test_fine_tuning_finds_what_was_prepared(capsys):
    command(["prepare", "--config", "run.yaml", "--out", "my run"])
    printed = capsys.readouterr()
    assert "Not needed by jdml data prepare: steps, schedule.\n" in printed.err
    written = {file: file.stat().st_mtime_ns for file in Path("my run").rglob("*")}
    options = parse(FinetuneOptions, shlex.split(printed.out.partition("jdml finetune")[2]))
    text = tokenize_dataset(options, pretrained_config("model"), print)
    assert (options.steps, len(text.read[0])) == (5, 40)
    assert {file: file.stat().st_mtime_ns for file in Path("my run").rglob("*")} == written


def test_an_unknown_action_is_one_line(capsys):
    with pytest.raises(SystemExit, match="2"):
        command(["chats.jsonl"])
    assert capsys.readouterr().err == "jdml data: expected show or prepare, got 'chats.jsonl'.\n"
