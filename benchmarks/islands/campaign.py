"""Kills, freezes and cuts off four islands at random moments, and checks what they have trained.

python -m benchmarks.islands.campaign --help

One island is two processes. The job is then repeated without faults, with the same rounds and with
a batch that gives the same accepted tokens. Buckets need root on Linux, and s3 needs MinIO.
"""

import dataclasses
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Literal

from benchmarks.islands import tiny
from benchmarks.islands.audit import Audit, audit
from benchmarks.islands.faults import History, Saboteur
from benchmarks.islands.fleet import Runner, call_in
from benchmarks.islands.stores import Kind, Store, store_of
from benchmarks.machine import machine
from jdml.recipes.options import Count, CountOrNone, Folder, Options, Positive, Seed, run

EVERY, BATCH = 10, 512


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Kills, freezes and cuts off islands; the exit status is 1 if a promise is broken."""

    out: Folder = Path("runs/islands_campaign")
    """Each campaign gets a new folder in it, with the islands' logs and a picture."""
    store: Kind = "folder"
    """s3: a MinIO server behind shaped links; gs: an emulator."""
    rule: Literal["int8", "diloco", "sparse"] = "int8"
    faults: CountOrNone = 100
    rounds: Count = 200
    step_seconds: Positive = 0.05
    """The least duration of a step."""
    grace: Positive = 1.5
    """The islands' time of grace; a fault lasts up to twice as long."""
    megabits: Positive = 10.0
    """Rate of each island's link to MinIO, in Mbit/s."""
    compare: bool = True
    """Also run the job without faults, and compare the losses."""
    seed: Seed = 0


def main(config: Config) -> None:
    """Runs the campaign, and prints what it has found."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that all processes are ended
    config.out.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=f"{config.store}-", dir=config.out.absolute()))
    os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(config.out.absolute() / "programs"))
    tiny.write_text(text := folder / "text.npy")
    settings = {"min": 2, "grace": config.grace, "max_age": 8}
    task = tiny.Task(text, config.rule, config.rounds, EVERY, BATCH, config.step_seconds, settings)
    began = time.monotonic()
    with store_of(config.store, list(tiny.MESHES), folder, config.megabits) as store:
        history, found = train(task, store, folder, config)
    kinds = ", ".join(f"{kind} {count}" for kind, count in history.faults.most_common())
    lines = [
        f"{config.rounds} rounds of {config.rule} on {config.store} in "
        f"{time.monotonic() - began:.0f} s; seed {config.seed}",
        f"faults: {history.faults.total()} ({kinds}); {history.in_start} during a start",
        f"starts: {found.starts}; accepted changes: {found.changes}, {found.late} of them late",
        f"anchors of the islands compared with the records: {found.compared}",
        f"validation loss: {found.loss:.4f} after {found.tokens:,} accepted tokens",
    ]
    if found.ledger is not None:
        lines.append(f"steps in the weights and in the records differ by {found.ledger:.4f}")
    problems = found.problems + history.strange
    if config.compare:
        calm = undisturbed(task, found.tokens, folder / "undisturbed", config)
        problems += calm.problems
        lines.append(
            f"without faults: {calm.loss:.4f} after {calm.tokens:,}; "
            f"with faults {found.loss / calm.loss - 1:+.2%}"
        )
    lines += [*problems, f"problems: {len(problems)}", machine("jax", "s3fs", "gcsfs")]
    (folder / "summary.txt").write_text("\n".join(lines) + "\n")
    print(*lines, f"Logs and run.png: {folder}", sep="\n")
    sys.exit(1 if problems else 0)


def train(task: tiny.Task, store: Store, folder: Path, config: Config) -> tuple[History, Audit]:
    """Runs a job with ``config.faults`` faults, and audits it."""
    runners = [Runner(task, name, place, folder) for name, place in store.places.items()]
    history = Saboteur(runners, store, config.seed, 2 * config.grace).run(
        task.rounds, config.faults
    )
    anchors = {x.name: x.anchors for x in runners}
    finals = {
        f"process {rank} of {x.name}": json.loads((x.folder / f"final-{rank}.json").read_text())
        for x in runners
        for rank in range(len(x.processes))
    }
    reported = (task, anchors, finals, folder / "run.png")
    return history, call_in(store.beside, audit, store.beside.store, *reported)


def undisturbed(task: tiny.Task, tokens: int, folder: Path, config: Config) -> Audit:
    """The job in lockstep on a folder: every round has all steps of all islands, without delay."""
    count = len(tiny.MESHES)
    batch = 2 * round(tokens / (task.rounds * task.every * count) / 2)
    settings = {"min": count, "grace": 120.0, "delay": 0}
    calm = dataclasses.replace(task, batch=batch, step_seconds=0.0, settings=settings)
    folder.mkdir()
    with store_of("folder", list(tiny.MESHES), folder, config.megabits) as store:
        history, found = train(calm, store, folder, dataclasses.replace(config, faults=0))
    return dataclasses.replace(found, problems=found.problems + history.strange)


if __name__ == "__main__":
    run(main, Config, prog="python -m benchmarks.islands.campaign")
