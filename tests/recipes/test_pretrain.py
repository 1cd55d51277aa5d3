"""The main training job in separate processes: killed, resumed, and with invalid options."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from experiments.train_lm.config import Config
from jdml.cli import train as cli
from jdml.models import load_tokenizer
from jdml.models.pretrained.load import pretrained_config
from jdml.recipes.config_file import write_config
from jdml.recipes.export.byte_tokenizer import ByteTokenizer
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions
from jdml.text import Batches
from jdml.train import STOPPED
from jdml.train.running.recovery import NotFiniteError, Rollback
from tests.recipes.trained_runs import TEXT, pretrained, use_devices
from tests.support.compiling import child_environment
from tests.support.pretrained_folder import write_model
from tests.support.waiting import PATIENCE

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "experiments/train_lm/run.py"
TINY = [
    *("--model.num-layers", "1", "--model.embed-dim", "16", "--model.num-heads", "2"),
    *("--model.num-kv-heads", "2", "--model.head-dim", "8", "--model.mlp-dim", "32"),
    *("--batch", "8", "--seq-len", "16", "--steps", "8", "--eval-every", "4", "--save-every", "2"),
    *("--eval-batches", "1", "--sample-tokens", "8"),
]


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    (file := tmp_path_factory.mktemp("corpus") / "text.txt").write_text(TEXT)
    return file


def command(out, corpus, *options, launch=()):
    return [
        sys.executable,
        *launch,
        str(SCRIPT),
        "--out",
        str(out),
        "--data",
        str(corpus),
        *TINY,
        *options,
    ]


def train(out, corpus, *options, launch=()):
    return subprocess.run(
        command(out, corpus, *options, launch=launch),
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )


def train_here(out, corpus, *options):
    cli.command(["--out", str(out), "--data", str(corpus), *TINY, *options], kind=Config)


def digests(out, run, step):
    record = json.loads((out / run / "checkpoints" / str(step) / "record/record.json").read_text())
    return record["record"]["digests"]


def rows(out, run):
    keep = ("step", "loss", "val_loss", "bytes_sent")
    lines = (out / run / "metrics.jsonl").read_text().splitlines()
    return [{k: v for k, v in json.loads(line).items() if k in keep} for line in lines]


@pytest.mark.slow
def test_a_killed_run_resumes_bit_for_bit(tmp_path_factory, tmp_path, corpus, capsys):
    whole = pretrained(tmp_path_factory) / "run"
    printed = (whole.parent / "printed.txt").read_text()
    assert "× in bytes" in printed
    assert "Sample:" in printed
    text = "A ü\t\x7f 字\n"
    saved = load_tokenizer(whole / "model")  # by transformers
    assert saved.encode(text).tolist() == ByteTokenizer().encode(text).tolist()
    report = whole / "report"
    assert {p.name for p in report.iterdir()} == {"metrics.jsonl", "loss.png", "summary.txt"}

    killed, newest = tmp_path / "killed", tmp_path / "killed/int8-256-ef/checkpoints/4"
    deadline = time.monotonic() + PATIENCE
    with subprocess.Popen(
        command(killed, corpus), env=child_environment(), stdout=subprocess.DEVNULL
    ) as process:
        while not (newest / "record").exists() and time.monotonic() < deadline:
            assert process.poll() is None, "ended before it could be killed"
            time.sleep(0.005)
        process.kill()
    assert process.returncode == -signal.SIGKILL

    train_here(killed, corpus)
    assert "resumed at step" in capsys.readouterr().out
    for run in ("int8-256-ef", "exact"):
        assert digests(whole, run, 8) == digests(killed, run, 8)
        assert rows(whole, run) == rows(killed, run)

    # The same command again has nothing left to do. With another model it is refused, and nothing
    # is overwritten.
    before = digests(killed, "exact", 8)
    train_here(killed, corpus, "--resume", "must", "--sample-tokens", "0")
    with pytest.raises(SystemExit, match="2"):
        train_here(killed, corpus, "--model.mlp-dim", "48")
    assert "mlp_dim" in capsys.readouterr().err
    assert digests(killed, "exact", 8) == before


@pytest.mark.slow
def test_a_stopped_run_goes_on_with_fewer_workers(tmp_path, corpus, monkeypatch, capsys):
    options, draw = ("--no-compare", "--batch", "6", "--sample-tokens", "0"), Batches.__next__

    def draw_and_signal(self):
        if self.state()["step"] == 2:
            signal.raise_signal(signal.SIGTERM)
        return draw(self)

    with monkeypatch.context() as patch:
        use_devices(patch, 6)
        patch.setattr(Batches, "__next__", draw_and_signal)
        with pytest.raises(SystemExit, match=str(STOPPED)):
            train_here(tmp_path, corpus, *options, "--codec", "int8")
    use_devices(monkeypatch, 4)
    train_here(tmp_path, corpus, *options, "--residual", "mean")
    assert "resumed at step 3 of 8" in capsys.readouterr().out
    assert [row["step"] for row in rows(tmp_path, "int8-256-ef")] == list(range(1, 9))


@pytest.mark.slow
def test_runs_on_an_odd_number_of_devices_and_on_tokens(tmp_path):
    tokens = np.random.default_rng(0).integers(0, 50, 4000).astype(np.uint16)
    tokens.tofile(tmp_path / "tokens.bin")
    options = "--data-dtype uint16 --vocab-size 50 --batch 6 --codec none --model.dtype bfloat16"
    options += " --simulate 3 --accumulate 2"
    done = train(tmp_path / "out", tmp_path / "tokens.bin", *options.split())
    assert done.returncode == 0, done.stderr
    assert "nats per token" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--mesh.data 3", "8"),
        ("--mesh.data -1 --mesh.model -1", "-1"),
        ("--batch 6", "6"),
        ("--mesh.model 4", "does not divide the model's num_heads, 2"),
        ("--data /nowhere/at/all", "/nowhere/at/all"),
        ("--seq-len 100000 --model.max-seq-len 100000", "100001"),
        ("--seq-len 4096", "max-seq-len"),
        ("--resume must", "must"),
        ("--out /dev/null/out", "/dev/null/out"),
        ("--block 0", "--block must be at least 1, got 0."),
    ],
)
def test_bad_input_is_refused_before_anything_is_written(tmp_path, corpus, capsys, options, said):
    with pytest.raises(SystemExit, match=r"^[12]$"):
        train_here(tmp_path / "out", corpus, *options.split())
    (line,) = (x for x in capsys.readouterr().err.splitlines() if "takes one value" not in x)
    assert said in line
    assert not (tmp_path / "out").exists()


def test_a_preset_over_a_runs_file_is_refused(tmp_path, capsys):
    write_config(PretrainOptions(tmp_path), tmp_path / "config.yaml")
    with pytest.raises(SystemExit, match="2"):
        cli.command(["--config", str(tmp_path / "config.yaml"), "--preset", "gpt2-small"])
    assert "--preset gpt2-small has no effect" in capsys.readouterr().err


def test_a_preset_gives_the_options_of_the_model_their_defaults(monkeypatch):
    """Also where an option repeats the usual default, as 4 layers do."""
    found = []
    monkeypatch.setattr(cli, "pretrain", found.append)
    monkeypatch.setattr(cli, "run", lambda main, kind, **given: main(parse(kind, **given)))
    pipe, other_end = os.pipe()  # it can be read only once
    os.write(other_end, b"preset: llama3-8b\nseq-len: 2048\n")
    os.close(other_end)
    cli.command(["--config", f"/dev/fd/{pipe}", "--model.num-layers", "4"])
    os.close(pipe)
    assert (found[0].model.num_layers, found[0].model.embed_dim) == (4, 4096)
    assert found[0].seq_len == 2048


def test_the_vocabulary_of_the_model_is_that_of_the_data(tmp_path):
    def read(*words):
        return parse(PretrainOptions, words, amend=cli.with_model)

    assert read("--model.vocab-size", "300").vocab_size == 300
    with pytest.raises(SystemExit, match="2"):
        read("--model.vocab-size", "300", "--vocab-size", "400")
    write_config(read("--preset", "gpt2-small"), tmp_path / "config.yaml")
    again = read("--config", str(tmp_path / "config.yaml"), "--preset", "gpt2-small")
    assert again.vocab_size is None


def test_a_published_shape_with_its_tokenizer_and_more_steps_from_the_runs_file(
    tmp_path, corpus, monkeypatch, capsys
):
    def jdml(*words, cwd):
        monkeypatch.chdir(cwd)
        cli.command(words)
        return capsys.readouterr().out

    use_devices(monkeypatch, 1)
    write_model(tmp_path / "base")
    (tmp_path / "held.txt").write_text("beta gamma " * 40)
    options = ["--published", "base", "--data", str(corpus), "--validation", "held.txt"]
    options += ["--seq-len", "16", "--batch", "8", "--mesh.model", "1", "--sample-tokens", "4"]
    jdml(*options, "--codec", "none", "--steps", "2", "--out", "run", cwd=tmp_path)
    said = jdml("--config", str(tmp_path / "run/config.yaml"), "--steps", "4", cwd=corpus.parent)
    assert "continues to 4 steps instead of 2" in said
    assert [row["step"] for row in rows(tmp_path / "run", "exact")] == [1, 2, 3, 4]
    model, base = tmp_path / "run/model", tmp_path / "base"
    assert pretrained_config(model) == pretrained_config(base)
    assert load_tokenizer(model).fingerprint() == load_tokenizer(base).fingerprint()


@pytest.mark.slow
def test_the_advice_after_a_nan_names_options(tmp_path, corpus, capsys, monkeypatch):
    def diverge(*_, **__):
        Rollback("stop", None, None).roll_back_or_raise(
            NotFiniteError("nan"), mock.Mock(), is_stopping=False
        )

    monkeypatch.setattr("jdml.Trainer.fit", diverge)
    with pytest.raises(SystemExit, match="76"):
        train_here(tmp_path, corpus)
    message = capsys.readouterr().err
    assert "--if-not-finite skip" in message
    assert "find_nan" not in message
