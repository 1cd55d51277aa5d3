"""Islands as most people first try them: ``jdml train`` several times, through a local folder.

    python -m benchmarks.islands.folder

All commands have their defaults, and learn the first 1.8 MB of Python's library. *Sooner* is the
number of steps that one such command needs for the islands' validation loss, divided by their
``--steps``. The islands share this machine's cores, so their seconds say nothing about several
machines, and other programs that run meanwhile change the result.
"""

import dataclasses
import functools
import statistics
import sysconfig
import tempfile
from collections.abc import Sequence
from pathlib import Path

import jax
import numpy as np

from benchmarks.harness.machine import machine
from benchmarks.islands.fleet import Runner, preload, run_all
from benchmarks.islands.sooner import describe, steps_for_loss
from benchmarks.islands.stores import Place
from jdml.cli.main import main as jdml
from jdml.islands import Job
from jdml.models import load_pretrained, next_token_loss
from jdml.recipes.data.documents import HOLDOUT
from jdml.recipes.options import Count, Folder, Options, run
from jdml.sharding import make_mesh, presets, use_rules

TEXT_BYTES = 1_800_000
SEQ_LEN = 32
COMMAND = (
    f"train --simulate 1 --batch 16 --seq-len {SEQ_LEN} --model.num-layers 2 --model.embed-dim 48 "
    "--model.head-dim 12 --model.mlp-dim 128 --sample-tokens 0"
)


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Compares islands that meet in a folder with one command."""

    steps: Count = 400
    workers: tuple[Count, ...] = (4,)
    seeds: tuple[int, ...] = (0, 1, 2)
    out: Folder = Path("runs/islands_folder")
    """Keeps the runs of one command; each job of islands gets a new folder in it."""


def train(arguments: Sequence[str], name: str, store: str, folder: Path) -> int:
    """The process of a command, which is an island if it has a store."""
    island = ["--islands.store", store, "--islands.name", name] if store else []
    jdml([*arguments, *island, "--out", str(folder)])
    return 0


def runner(config: Config, options: str, folder: Path, store: str = "") -> Runner:
    arguments = [*COMMAND.split(), *options.split(), "--data", str(config.out / "text.txt")]
    return Runner(functools.partial(train, arguments), folder.name, Place(store), folder.parent)


def held_out_loss(config: Config, folder: Path) -> float:
    """The loss of a run's model on all held-out text; the command evaluates only 4,096 bytes."""
    text = np.fromfile(config.out / "text.txt", np.uint8).astype(np.int32)
    num_rows = int(HOLDOUT * text.size) // (SEQ_LEN + 1)
    rows = text[-num_rows * (SEQ_LEN + 1) :].reshape(num_rows, -1)
    mesh, rules = make_mesh({"data": 1}, devices=jax.devices()[:1]), presets.data_parallel()
    model = load_pretrained(folder / "model", mesh, rules)
    with use_rules(mesh, rules):
        return float(jax.jit(next_token_loss)(model, rows[:, :-1], rows[:, 1:]))


@functools.cache
def alone(config: Config, seed: int, steps: int) -> float:
    """The validation loss of one command."""
    folder = config.out / f"alone-{steps}-seed-{seed}"
    if not (folder / "report").exists():
        run_all([runner(config, f"--steps {steps} --seed {seed}", folder)])
    return held_out_loss(config, folder)


def on_islands(config: Config, seed: int, count: int) -> tuple[float, str]:
    """The validation loss of a job, and a line on its rounds."""
    folder = Path(tempfile.mkdtemp(prefix="islands-", dir=config.out))
    store = str(folder / "store")
    options = f"--steps {config.steps} --seed {seed} --islands.min {count}"
    run_all([runner(config, options, folder / f"i{k}", store) for k in range(count)])
    records = Job.open(store).records(digests=False)
    steps = sum(x.steps for record in records for x in record.changes) / count
    seconds = records[-1].time - records[0].time
    line = f"{describe(records)}; an island takes {steps:.0f} steps in {seconds:.0f} s"
    return held_out_loss(config, folder / "i0"), line


def main(config: Config) -> None:
    """Prints a line for each job, and the mean for each number of islands."""
    preload("jdml.cli.train")
    config.out.mkdir(parents=True, exist_ok=True)
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = b"".join(file.read_bytes() for file in files)[:TEXT_BYTES]
    (config.out / "text.txt").write_text(text.decode(errors="ignore"), encoding="utf-8")
    for count in config.workers:
        ratios = []
        for seed in config.seeds:
            loss, rounds = on_islands(config, seed, count)
            steps = steps_for_loss(functools.partial(alone, config, seed), loss, config.steps)
            ratios.append(steps / config.steps)
            line = f"loss {loss:.4f}, {ratios[-1]:.2f} × sooner; {rounds}"
            print(f"seed {seed}, {count} islands: {line}", flush=True)
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{count} islands: {statistics.fmean(ratios):.2f} × sooner ({spread})")
    print(machine("jax"))


if __name__ == "__main__":
    run(main, Config, prog="python -m benchmarks.islands.folder")
