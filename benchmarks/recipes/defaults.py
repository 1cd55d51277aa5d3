"""How far the defaults of ``jdml finetune`` end from the best of a small search.

A model learns to write the first sentence of a docstring from the name of a function in Python's
standard library. The first run has the defaults; each other one changes the learning rate, the
length or the batch that it chose. All are judged on the same documents, from other files.
"""

import ast
import contextlib
import dataclasses
import io
import json
import random
import sysconfig
import tempfile
from pathlib import Path
from typing import Literal

import jax

from jdml.recipes.finetune import FinetuneOptions, finetune
from jdml.recipes.finetune.defaults import FinetuneDefaults
from jdml.recipes.layout.devices import start_devices
from jdml.recipes.options import Count, CountOrNone, NameOrPath, Options, run
from jdml.train import read_metrics

Variant = Literal["default", "rate/3", "rate*3", "steps/2", "steps*2", "batch/2"]
_LEFT_OUT = {"test", "tests", "idle_test", "site-packages", "dist-packages"}


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Compares the defaults of fine-tuning with other settings."""

    model: NameOrPath = FinetuneOptions.model
    rows: Count = 50
    """Documents for training."""
    held_out: Count = 150
    """Documents for validation."""
    rank: CountOrNone = 8
    """Rank of the adapters; 0 trains all weights."""
    variants: tuple[Variant, ...] = ("default", "rate/3", "rate*3", "steps/2", "steps*2")


def documents(number: int) -> list[dict[str, str]]:
    """Names of functions with short docstrings, file by file."""
    root = Path(sysconfig.get_path("stdlib"))
    files = [
        x for x in sorted(root.rglob("*.py")) if not _LEFT_OUT & set(x.relative_to(root).parts)
    ]
    random.Random(0).shuffle(files)
    found: dict[str, dict[str, str]] = {}
    for file in files:
        with contextlib.suppress(SyntaxError, ValueError):
            for node in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(node, ast.FunctionDef) and node.name[:2] != "__":
                    first = (ast.get_docstring(node) or "").partition("\n")[0]
                    if first.endswith(".") and 15 <= len(first) <= 70:
                        row = {"prompt": f"{file.stem}.{node.name}:", "completion": f" {first}"}
                        found.setdefault(first, row)
        if len(found) >= number:
            return list(found.values())[:number]
    raise ValueError(f"The standard library has only {len(found)} such functions; lower --rows.")


def varied(chosen: FinetuneOptions, given: FinetuneOptions, variant: Variant) -> FinetuneOptions:
    """The given options, with one of the chosen values changed."""
    if variant == "default":
        return given
    factor = int(variant[-1]) ** (1 if "*" in variant else -1)
    if variant.startswith("rate"):
        schedule = dataclasses.replace(given.schedule, peak=factor * chosen.schedule.peak)
        return dataclasses.replace(given, schedule=schedule)
    if variant.startswith("steps"):
        return dataclasses.replace(given, steps=round(factor * chosen.steps))
    return dataclasses.replace(given, batch=chosen.batch // 2, steps=2 * chosen.steps)


def main(config: Config) -> dict[str, float]:
    """Prints a row for each run, and returns their validation losses."""
    rows, losses = documents(config.held_out + max(config.rows, 2000)), {}
    trained = random.Random(0).sample(rows[config.held_out :], config.rows)
    with tempfile.TemporaryDirectory() as place:
        data, validation = Path(place, "train.jsonl"), Path(place, "validation.jsonl")
        for file, own in (data, trained), (validation, rows[: config.held_out]):
            file.write_text("\n".join(map(json.dumps, own)), encoding="utf-8")
        for variant in config.variants:
            with tempfile.TemporaryDirectory() as out:
                given = FinetuneOptions(
                    Path(out),
                    model=config.model,
                    data=(data,),
                    validation=(validation,),
                    template=Path("none"),
                    rank=config.rank,
                    # These save time: one device, and nothing between the steps.
                    simulate=1,
                    codec="none",
                    eval_every=0,
                    save_every=0,
                    samples=0,
                )
                start_devices(given)
                (job,) = FinetuneDefaults(given, jax.devices(), print).resolve()
                with contextlib.redirect_stdout(io.StringIO()):
                    finetune(varied(job.options, given, variant))
                first, *_, last = read_metrics(Path(out, "report/metrics.jsonl"))
            if not losses:
                chosen = job.options
                print(
                    f"{config.rows} documents, rank {config.rank}: {chosen.steps} steps of "
                    f"{chosen.batch} rows of {chosen.seq_len} tokens at {chosen.schedule.peak:g}; "
                    f"{first['val_loss']:.4f} before"
                )
            losses[variant] = last["val_loss"]
            print(f"{variant:8} {last['val_loss']:.4f}  {last['seconds']:.0f} s", flush=True)
    if "default" in losses:
        print(
            f"The defaults end {losses['default'] / min(losses.values()) - 1:.1%} above the best."
        )
    return losses


if __name__ == "__main__":
    run(main, Config)
