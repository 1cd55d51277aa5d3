"""Kills, freezes and cuts off islands at random moments, and checks what they have trained.

python -m benchmarks.islands.campaign --help

One island is two processes. The job is then repeated without faults, in lockstep, with as many
rounds and a batch that gives the same accepted tokens. Buckets need root on Linux, and s3 MinIO.
"""

import dataclasses
import functools
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Annotated, Literal

from benchmarks.harness.machine import machine
from benchmarks.islands import tiny
from benchmarks.islands.audit import Audit, audit
from benchmarks.islands.faults import History, Saboteur
from benchmarks.islands.fleet import Runner, call_in, preload
from benchmarks.islands.stores import Kind, store_of
from jdml.recipes.options import Count, CountOrNone, Folder, Options, Positive, Seed, Within, run

BATCH = 512


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Kills, freezes and cuts off islands; the exit status is 1 if a promise is broken."""

    out: Folder = Path("runs/islands_campaign")
    """Each campaign gets a new folder in it, with the islands' logs and a picture."""
    store: Kind = "folder"
    """s3: a MinIO server behind shaped links; gs: an emulator."""
    islands: Annotated[int, Within(least=2, most=len(tiny.MESHES))] = len(tiny.MESHES)
    min: Count = 2
    """The islands that a round needs; from four on, its merge is sharded."""
    rule: Literal["auto", "int8", "diloco", "sparse"] = "auto"
    every: Count | None = None
    """Steps of a round; by default rounds are automatic."""
    faults: CountOrNone = 60
    steps: Count = 1500
    step_seconds: Positive = 0.2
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
    preload(audit.__module__)
    config.out.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=f"{config.store}-", dir=config.out.absolute()))
    os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(config.out.absolute() / "programs"))
    tiny.write_text(text := folder / "text.npy")
    settings = {"min": config.min, "grace": config.grace, "max_age": 8}
    every = config.every or "auto"
    task = tiny.Task(text, config.rule, config.steps, every, BATCH, config.step_seconds, settings)
    began = time.monotonic()
    history, found = train(task, folder, config)
    kinds = ", ".join(f"{kind} {count}" for kind, count in history.faults.most_common())
    lines = [
        f"{found.rounds} rounds ({found.sharded} sharded) of the rule {config.rule} on "
        f"{config.store} in {time.monotonic() - began:.0f} s; seed {config.seed}",
        f"faults: {history.faults.total()} ({kinds}); {history.in_start} during a start",
        f"starts: {found.starts}; accepted changes: {found.changes}, {found.late} of them late",
        f"models of the islands compared with the records: {found.compared}",
        f"validation loss: {found.loss:.4f} after {found.tokens:,} accepted tokens",
    ]
    if found.ledger is not None:
        lines.append(f"steps in the weights and in the records differ by {found.ledger:.4f}")
    problems = found.problems + history.strange
    if config.compare:
        calm = undisturbed(task, found, folder / "undisturbed", config)
        problems += calm.problems
        lines.append(
            f"without faults: {calm.loss:.4f} after {calm.tokens:,}; "
            f"with faults {found.loss / calm.loss - 1:+.2%}"
        )
    lines += [*problems, f"problems: {len(problems)}", machine("jax", "s3fs", "gcsfs")]
    (folder / "summary.txt").write_text("\n".join(lines) + "\n")
    print(*lines, f"Logs and run.png: {folder}", sep="\n")
    sys.exit(1 if problems else 0)


def train(task: tiny.Task, folder: Path, config: Config) -> tuple[History, Audit]:
    """Runs a job with ``config.faults`` faults, and audits it."""
    names, program = list(tiny.MESHES)[: config.islands], functools.partial(tiny.train, task)
    with store_of(config.store, names, folder, config.megabits) as store:
        runners = [Runner(program, k, store.places[k], folder, tiny.PROCESSES[k]) for k in names]
        saboteur = Saboteur(runners, store, config.seed, 2 * config.grace)
        history = saboteur.run(task.steps, config.faults)
        anchors = {x.name: x.anchors for x in runners}
        finals = {
            f"process {rank} of {x.name}": json.loads((x.folder / f"final-{rank}.json").read_text())
            for x in runners
            for rank in range(len(x.processes))
        }
        reported = (task, anchors, finals, folder / "run.png")
        return history, call_in(store.beside, audit, store.beside.store, *reported)


def undisturbed(task: tiny.Task, faulty: Audit, folder: Path, config: Config) -> Audit:
    """The job in lockstep on a folder: every round has all steps of all islands, without delay."""
    batch = 2 * round(faulty.tokens / (task.steps * config.islands) / 2)
    settings = {"min": config.islands, "grace": 120.0, "delay": 0}
    every = round(task.steps / faulty.rounds)
    calm = dataclasses.replace(task, every=every, batch=batch, step_seconds=0.0, settings=settings)
    folder.mkdir()
    history, found = train(calm, folder, dataclasses.replace(config, store="folder", faults=0))
    return dataclasses.replace(found, problems=found.problems + history.strange)


if __name__ == "__main__":
    run(main, Config, prog="python -m benchmarks.islands.campaign")
