"""Small runs that are trained once for all test files, and for all workers of xdist.

Tests only read these folders. To resume a run, copy its ``run/`` and give the copy as ``--out``.
"""

import contextlib
import fcntl
import io
import json
import os
import shutil

import jax
import numpy as np

from jdml.cli.main import main
from jdml.recipes.finetune.defaults import FinetuneDefaults
from jdml.recipes.pretrain.defaults import PretrainDefaults
from tests.support.pretrained_folder import write_model

TEXT = " ".join(np.random.default_rng(0).choice(["alpha", "beta", "gamma", "delta"], 6000))
TINY = (
    "--model.num-layers 1 --model.embed-dim 16 --model.num-heads 2 --model.num-kv-heads 2 "
    "--model.head-dim 8 --model.mlp-dim 32 --batch 8 --seq-len 16 --eval-batches 1"
)


def build_once(tmp_path_factory, name, create):
    """The folder ``name``, which ``create(folder)`` fills for the first test that asks for it."""
    root = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:  # each worker has a subfolder of the session's
        root = root.parent
    folder, done = root / name, root / f"{name}.done"
    with (root / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)  # of an attempt that failed
            folder.mkdir()
            create(folder)
            done.touch()
    return folder


def jdml(*words):
    """Runs a command in this process, and returns what it has printed. Spaces divide words."""
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        main(" ".join(map(str, words)).split())
    return printed.getvalue()


def resolve(options, devices):
    """The jobs of either command, without training."""
    kind = FinetuneDefaults if options.fine_tuning else PretrainDefaults
    return kind(options, devices, print).resolve()


def use_devices(monkeypatch, number):
    """Makes the commands use so many devices; fewer than the tests' eight compile sooner."""
    monkeypatch.setattr("jdml.recipes.pipeline.start_devices", lambda _: jax.devices()[:number])


def base_model(tmp_path_factory):
    """The folder of a Llama with 27 thousand random weights."""
    return build_once(tmp_path_factory, "base-model", write_model)


def finetune_line(folder):
    """The options of :func:`finetuned`, without ``--out``."""
    sizes = "--steps 6 --save-every 3 --seq-len 64 --batch 8 --sample-tokens 4"
    return f"--model {folder / 'base'} --data {folder / 'chats.jsonl'} {sizes}"


def finetuned(tmp_path_factory):
    """A folder with ``base/``, ``chats.jsonl``, ``printed.txt``, and ``run/`` at steps 3 and 6."""

    def create(folder):
        shutil.copytree(base_model(tmp_path_factory), folder / "base")
        answer = {"role": "assistant", "content": "Ja"}
        chats = [{"messages": [{"role": "user", "content": f"{n}?"}, answer]} for n in range(200)]
        (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, chats)))
        printed = jdml("finetune", finetune_line(folder), "--out", folder / "run")
        (folder / "printed.txt").write_text(printed)

    return build_once(tmp_path_factory, "finetuned", create)


def train_line(folder):
    """The options of :func:`pretrained`, without ``--out`` and ``--compare``."""
    sizes = "--steps 8 --eval-every 4 --save-every 2 --keep 4 --sample-tokens 8"
    return f"--data {folder / 'text.txt'} {TINY} {sizes}"


def pretrained(tmp_path_factory):
    """A folder with ``text.txt``, ``printed.txt``, and ``run/`` with int8-256-ef and exact."""

    def create(folder):
        (folder / "text.txt").write_text(TEXT)
        printed = jdml("train", train_line(folder), "--compare --out", folder / "run")
        (folder / "printed.txt").write_text(printed)

    return build_once(tmp_path_factory, "pretrained", create)
