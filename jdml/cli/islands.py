"""``jdml islands``: inspects, verifies or exports a multi-island job, or creates its key.

Islands are independent machines or clusters that train one model by exchanging updates, in rounds,
through a shared folder or bucket (the store). These commands only read the store, and do not join
the job.
"""

import dataclasses
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import jax
from rich.console import Console
from rich.progress import Progress

from jdml.islands.inspection.export import all_arrays
from jdml.islands.inspection.picture import draw
from jdml.islands.inspection.status import status
from jdml.islands.inspection.verify import Verdict, verify
from jdml.islands.job import Job
from jdml.islands.store import DamagedError
from jdml.islands.store.encryption import write_key
from jdml.recipes.options import CountOrNone, Folder, NewFile, Options, run
from jdml.recipes.parse.fields import POSITIONAL
from jdml.recipes.privacy.statement import card, guarantee_of_job, promise, remove_card
from jdml.runtime.printable import printable
from jdml.runtime.storage import replace_text
from jdml.weight_files.write_arrays import write_npz

Store = Annotated[Path, POSITIONAL]


@dataclasses.dataclass(frozen=True)
class Status(Options):
    """Shows the rounds, and each island's state, rate, share of the tokens and validation loss."""

    store: Store
    """The job's --islands.store: a folder, s3://… or gs://…."""
    picture: NewFile | None = None
    """Also draw who worked when, and the loss, into this file (.png, .svg, .pdf)."""
    json: bool = False
    """Print JSON instead of a table."""
    key: Path | None = None
    """The job's --islands.key, if it has one."""


@dataclasses.dataclass(frozen=True)
class Verify(Options):
    """Replays the stored rounds and compares their digests; status 1 if anything is wrong."""

    store: Store
    """The job's --islands.store: a folder, s3://… or gs://…."""
    key: Path | None = None
    """The job's --islands.key, if it has one."""


@dataclasses.dataclass(frozen=True)
class Export(Options):
    """Writes the model after the last committed round, also while the job is running."""

    store: Store
    """The job's --islands.store: a folder, s3://… or gs://…."""
    out: Folder = Path("runs/export")
    """Folder for the model in Hugging Face's format; for a job of your own program, weights.npz."""
    model: str | None = None
    """Where this machine has the model that jdml finetune began with; by default its --model."""
    adapter: Path | None = None
    """Path of the initial adapters on this machine, if the job was started with --adapter."""
    dtype: Literal["base", "float32", "bfloat16", "float16"] | None = None
    """Dtype of the saved model; by default as the job itself would save it."""
    arrays: bool = False
    """Write only the trained weights, to weights.npz, also for a job of jdml train or finetune."""
    key: Path | None = None
    """The job's --islands.key, if it has one."""
    round: CountOrNone | None = None
    """An earlier round than the last, such as the one before a damaged round."""


@dataclasses.dataclass(frozen=True)
class Key(Options):
    """Writes a new random key for one job; with --islands.key it encrypts the job's store."""

    file: Annotated[Path, POSITIONAL]
    """A new file on this machine, which only you can read."""


Command = Status | Verify | Export | Key


def main(command: Command) -> None:
    """Runs one of the commands."""
    if isinstance(command, Key):
        write_key(command.file)
        print(
            f"The key is in {command.file}. Copy it to each island, not through the store, and "
            "give it as --islands.key. Keep it: the store cannot be read without it."
        )
        return
    jax.config.update("jax_platforms", "cpu")  # An island may be using this machine's accelerators.
    actions: dict[type, Any] = {Status: _status, Verify: _verify, Export: _export}
    actions[type(command)](command, Job.open(command.store, key=command.key))


def _status(command: Status, job: Job) -> None:
    if command.picture and command.picture.suffix not in (".png", ".svg", ".pdf"):
        raise ValueError(f"--picture {command.picture}: expected a .png, .svg or .pdf file.")
    job_status = status(job)
    guarantee = guarantee_of_job(job, job_status.round)
    if command.json:
        privacy_fields = guarantee and {
            "privacy": guarantee["islands"],
            "not_private": guarantee["others"],
        }
        print(json.dumps(dataclasses.asdict(job_status) | (privacy_fields or {})))
    else:
        print(printable(str(job_status)))
        if guarantee:
            print(*map(printable, promise(guarantee)), sep="\n")
            print("A private island's tokens are nominal, so it has no tokens/s.")
    if command.picture:
        draw(job, command.picture)


def _verify(command: Verify, job: Job) -> None:
    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task("replaying rounds", total=None)
        try:
            verdict = verify(job, lambda done, total: bar.update(task, completed=done, total=total))
        except DamagedError as error:  # without all records nothing else can be checked
            verdict = Verdict(rounds=0, replayed=[], anchors=[], problems=[str(error)])
    print(printable(str(verdict)))
    if verdict.problems:
        sys.exit(1)


def _export(command: Export, job: Job) -> None:
    # The other commands need no model.
    from jdml.recipes.export.exporter import ARRAYS, export
    from jdml.recipes.export.load import ModelChoice, describes_model

    out = command.out
    if describes_model(job) and not command.arrays:
        choice = ModelChoice(
            model=command.model, adapter=command.adapter, key=command.key, round=command.round
        )
        notes = export(command.store, out, choice, command.dtype, allow_other_files=True)
        print(*map(printable, notes), f"The model is in {out}", sep="\n")
        return
    if command.model or command.adapter or command.dtype:
        raise ValueError(
            "--model, --adapter and --dtype are for the model of jdml train or jdml finetune, but "
            "only the trained arrays are written, in float32; leave them out."
        )
    newest = job.newest(command.round)
    guarantee = guarantee_of_job(job, newest.round)
    write_npz(out / ARRAYS, all_arrays(job, newest))
    # If the folder also holds an exported model, preserve that model's privacy statement.
    if not (out / "config.json").exists():
        remove_card(out)
        for name, text in card(guarantee).items():
            replace_text(out / name, text)
    rounds = job.expected_rounds(job.committed(newest.round))
    print(f"The weights after round {newest.round} of {rounds} are in {out / ARRAYS}")


def command(arguments: Sequence[str] | None = None) -> None:
    """Parses the arguments, and runs the command."""
    run(main, Command, prog="jdml islands", arguments=arguments)  # type: ignore[arg-type]
