"""The options that the commands resolve for some fifty command lines stay as they were recorded.

After an intended change, run this file with ``JDML_RECORD=1`` and review the difference.
"""

import dataclasses
import json
import os
import shutil
from pathlib import Path

import jax
import pytest
import yaml

from jdml.cli.train import with_model
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions
from tests.recipes.trained_runs import base_model, resolve

HERE = Path(__file__).parent
FILE = HERE / "resolved_options.yaml"
RECORDED = yaml.safe_load(FILE.read_text())


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The files that the lines name."""
    folder = tmp_path_factory.mktemp("lines")
    (folder / "base").symlink_to(base_model(tmp_path_factory))
    for name, size in {"few": 40, "some": 200, "many": 1200}.items():
        rows = ({"prompt": f"{name} {n}", "completion": "a" * (1 + n % 60)} for n in range(size))
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    for name, size in {"tiny": 1000, "short": 4000, "long": 2_000_000}.items():
        (folder / f"{name}.txt").write_text("word " * (size // 5))
    shutil.copytree(HERE.parent / "released/stored/sparse", folder / "sparse")
    (record := folder / "old/int8-256-ef/checkpoints/4/record").mkdir(parents=True)
    shutil.copy(HERE / "released/train_lm.json", record / "record.json")
    return folder


def flat(values, prefix=""):
    for name, value in values.items():
        if isinstance(value, dict):
            yield from flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}={value}"


def described(job, given):
    """What the command has decided: the options that it changed or showed, and the layout."""
    before, after = (set(flat(dataclasses.asdict(x))) for x in (given, job.options))
    return {
        "run": f"{job.folder}, {job.num_steps} steps, seed {job.seed}, {job.layout}",
        "changed": " ".join(sorted(after - before)),
        "shown": " ".join(job.metadata.chosen),
    }


@pytest.mark.slow
@pytest.mark.parametrize("line", RECORDED)
def test_a_command_line_resolves_as_recorded(line, folder, monkeypatch):
    monkeypatch.chdir(folder)
    # The accountant would take most of this file's time, and decides no option.
    monkeypatch.setattr("jdml.recipes.privacy.extension.noise_for", lambda *_, **__: 50.0)
    monkeypatch.setattr("jdml.train.privacy.terms.DPConfig.most_steps", lambda _, n, before: n)
    command, *words = line.split()
    words = ["--mesh.memory", "4", *words]  # so that the machine decides nothing
    if command == "train":
        given = parse(PretrainOptions, words, amend=with_model)
    else:
        given = parse(FinetuneOptions, ["--model", "base", *words])
    found = [described(job, given) for job in resolve(given, jax.devices()[:4])]
    if os.environ.get("JDML_RECORD"):
        RECORDED[line] = found
        FILE.write_text(yaml.safe_dump(RECORDED, sort_keys=False, allow_unicode=True, width=90))
    assert found == RECORDED[line]
