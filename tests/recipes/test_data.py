"""``jdml train`` reads all of its ``--data``, and nothing that is held out."""

import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

from jdml.migrations.text import check_same_bytes
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions
from jdml.text import Corpus
from tests.recipes.trained_runs import base_model, resolve

FILES = {
    "a.txt": "a" * 4000,
    "b.txt": "b" * 100,
    "set/test.txt": "x" * 1000 + "\n",
    "set/train.txt": "t" * 8000 + "\n",
    "set/valid.txt": "v" * 1000 + "\n",
    "many.jsonl": '"many"\n' * 90,
    "few.jsonl": '"few"\n' * 30,
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("set").mkdir()
    for name, text in FILES.items():
        Path(name).write_text(text)
    np.save("a.npy", np.full(4000, ord("a"), np.uint8))
    np.save("b.npy", np.full(100, ord("b"), np.uint8))


def plan(words):
    (job,) = resolve(parse(PretrainOptions, words.split()), jax.devices()[:1])
    return job


@pytest.mark.parametrize(
    ("words", "trained", "held_out"),
    [
        ("--data a.txt --data b.txt", "a" * 3800 + "b" * 95, "a" * 200 + "b" * 5),
        ("--data a.npy b.npy --vocab-size 99", "a" * 3800 + "b" * 95, "a" * 200 + "b" * 5),
        ("--data set", FILES["set/train.txt"], FILES["set/valid.txt"]),
        ("--data a.txt --validation b.txt few.jsonl", "a" * 4000, "b" * 100 + "few\n" * 30),
    ],
    ids=["texts", "tokens", "splits", "validation"],
)
def test_each_source_is_trained_on(words, trained, held_out):
    data = plan(words).data
    assert bytes(data.trained.tokens).decode() == trained
    assert "".join(bytes(x.tokens).decode() for x in data.held_out) == held_out


@pytest.mark.slow
def test_sources_with_a_tokenizer_are_mixed_by_their_sizes(tmp_path_factory):
    base = base_model(tmp_path_factory)
    job = plan(f"--data many.jsonl --data few.jsonl --tokenizer {base} --holdout 0")
    assert job.options.mix == (90, 30)
    assert job.passes[0] == pytest.approx(job.passes[1])


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--data a.txt b.npy --vocab-size 99", "all be text, or all token files"),
        ("--data a.txt b.txt --mix 1 2", "--mix is for text with a --tokenizer"),
        ("--data a.txt b.txt --validation b.txt", "both --data and --validation"),
        ("--split all", "--split is for text in --data"),
    ],
)
def test_what_cannot_be_used_is_refused(words, said):
    with pytest.raises(ValueError, match=said):
        plan(words)


def test_data_without_a_path_does_not_select_the_built_in_text(capsys):
    with pytest.raises(SystemExit, match="2"):
        plan("--data --steps 2")
    assert "--data lacks a value" in capsys.readouterr().err


def test_a_run_of_an_earlier_release_keeps_its_bytes_or_is_told_why_not():
    text = "".join(FILES[f"set/{name}.txt"] for name in ("test", "train", "valid"))
    trained, _ = Corpus(np.frombuffer(text.encode(), np.uint8), 256, "all files").split(0.05)
    (place := Path("old/int8-256-ef/checkpoints/4/record")).mkdir(parents=True)
    shutil.copy(Path(__file__).parent / "released/train_lm.json", place / "record.json")
    job = plan("--data set --out old")
    assert np.array_equal(job.data.trained.tokens, trained.tokens)
    with pytest.raises(ValueError, match=r"read tables as raw text.* --data old\.raw"):
        check_same_bytes(job.metadata.rules, {"corpus": "other"}, job.batches().state())
