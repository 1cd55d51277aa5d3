"""Runs the fine-tuning of a tiny model, in this process or as a script."""

import json
import subprocess
import sys
from pathlib import Path

from jdml.recipes.finetune import FinetuneOptions, finetune
from jdml.recipes.options import parse
from tests.support.compiling import child_environment

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "experiments/fine_tune/run.py"


def words(folder, *options):
    given = ["--model", folder / "base", "--data", folder / "chats.jsonl", "--save-every", 3]
    return list(map(str, [*given, "--seq-len", 64, "--batch", 8, "--sample-tokens", 4, *options]))


def run_here(folder, *options):
    finetune(parse(FinetuneOptions, words(folder, *options)))


def run(folder, *options, launch=()):
    command = [sys.executable, *launch, str(SCRIPT), *words(folder, "--steps", 6, *options)]
    return subprocess.run(
        command, env=child_environment(), capture_output=True, text=True, timeout=500, check=False
    )


def losses(out):
    rows = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    return {row["step"]: row["loss"] for row in rows}
