"""Runs an experiment's trainings so that the same command resumes it, on any number of hosts.

A *training* is a generator that yields rows of results, and reports to a :class:`Progress`::

    def train(seed, progress):
        state, done = progress.restore(init_state(params, seed))
        for number in range(done + 1, num_rounds + 1):
            state, metrics = step(state, batch_at(number))
            yield {"round": number, "loss": float(metrics["loss"])}
            progress.save_if_due(number, state)

    with open_trainings(config, console, selectors=["seeds"]) as trainings:
        for seed in config.seeds:
            rows += trainings.run(f"seed {seed}", partial(train, seed))

In ``OUT/trainings``, each training has a JSON file with its rows and, until it has finished, a
folder of checkpoints. Their name holds a digest of the options, so other options train again.
"""

import contextlib
import dataclasses
import functools
import hashlib
import json
import re
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, NoReturn

from rich.console import Console

import jdml
from experiments.refusal import RefusalError
from experiments.results import make_folder
from jdml.runtime import storage
from jdml.runtime.hosts import check_fingerprint
from jdml.runtime.messages import run_on_all_ranks, run_on_rank0
from jdml.runtime.stopping import stop_on_signals
from jdml.train import STOPPED, Checkpointer
from jdml.train.saving.folder import check_shared

Row = dict[str, Any]
PyTree = Any

FORMAT = "jdml.training.1"
SECONDS_PER_SAVE = 60.0
"""A training saves this often, and at Ctrl-C or SIGTERM. A shorter one needs no checkpoint."""


@dataclasses.dataclass
class Record:
    """The content of a training's JSON file.

    Attributes:
      name: The name of the training.
      options: The options that its result depends on.
      rows: What it has yielded.
      num_rows_at: For the step of each checkpoint, as text, the number of rows at that time.
      is_finished: Whether the rows are complete.
    """

    name: str
    options: dict[str, Any]
    rows: list[Row] = dataclasses.field(default_factory=list)
    num_rows_at: dict[str, int] = dataclasses.field(default_factory=dict)
    is_finished: bool = False
    format: str = FORMAT


class Progress:
    """Saves and restores one training. All processes must make the same calls."""

    def __init__(
        self, folder: Path, record: Record, get_signal: Callable[[], int], console: Console
    ) -> None:
        self._folder = folder
        self._file = folder.with_name(f"{folder.name}.json")
        self._get_signal = get_signal
        self._console = console
        self._saved_at = time.monotonic()
        stored = run_on_rank0(self._read)
        self.record = Record(**stored) if stored else record

    @functools.cached_property
    def _checkpointer(self) -> Checkpointer:
        return Checkpointer(self._folder, keep=2)

    def restore(self, state: PyTree) -> tuple[PyTree, int]:
        """Returns the newest checkpoint's state and step, or else the given state and 0."""
        step = 0
        if self.record.num_rows_at:
            with self._checkpointer as checkpoints:
                state, _, step = checkpoints.restore(state, missing_ok=True)
        self._resume_from(step)
        return state, step

    def restore_trainer(self, trainer: jdml.Trainer) -> int:
        """Gives the trainer the newest checkpoint's state; returns its step, or else 0."""
        step = trainer.restore(self._folder, missing_ok=True) if self.record.num_rows_at else 0
        self._resume_from(step)
        return step

    def save_if_due(self, step: int, state: PyTree, *, must_stop: bool = False) -> None:
        """Saves if it is time to; after a signal or with ``must_stop``, saves and exits.

        Call it after yielding the rows of ``step``, which may count steps or rounds.
        """

        def save() -> None:
            with self._checkpointer as checkpoints:
                checkpoints.save(step, state)

        self._save_if_due(step, save, must_stop)

    def save_trainer_if_due(self, trainer: jdml.Trainer) -> None:
        """:meth:`save_if_due` for a trainer."""
        self._save_if_due(trainer.step_number, lambda: trainer.save(self._folder), False)

    def finish(self) -> None:
        """Marks the rows as complete, and removes the checkpoints."""
        has_checkpoints = bool(self.record.num_rows_at)
        self.record.is_finished = True
        self.record.num_rows_at = {}
        run_on_rank0(self._write)
        if has_checkpoints:
            run_on_rank0(lambda: storage.remove(self._folder))

    def _resume_from(self, step: int) -> None:
        del self.record.rows[self.record.num_rows_at[str(step)] if step else 0 :]
        if step:
            self._console.print(f"Resuming {self.record.name} from its checkpoint {step}.")

    def _save_if_due(self, step: int, save: Callable[[], None], must_stop: bool) -> None:
        must_stop |= bool(self._get_signal())
        # The hosts' clocks differ, so one decides.
        is_due = run_on_rank0(lambda: time.monotonic() - self._saved_at >= SECONDS_PER_SAVE)
        if is_due or must_stop:
            # The rows come first, so that a kill cannot leave a checkpoint without them.
            self.record.num_rows_at[str(step)] = len(self.record.rows)
            run_on_rank0(self._write)
            save()
            self._saved_at = time.monotonic()
        if must_stop:
            _exit_stopped(self._console)

    def _read(self) -> dict[str, Any] | None:
        if storage.size_of(self._file) is None:
            return None
        with storage.open_file(self._file) as file, contextlib.suppress(ValueError):
            stored = json.load(file)
            if isinstance(stored, dict) and stored.get("format") == FORMAT:
                return stored
        raise RefusalError(
            f"{self._file} is damaged, or not of the format {FORMAT}; remove it to repeat this "
            "training."
        )

    def _write(self) -> None:
        storage.replace_text(self._file, json.dumps(vars(self.record)))


@dataclasses.dataclass
class Trainings:
    """The trainings of one experiment, from :func:`open_trainings`."""

    folder: Path
    options: dict[str, Any]
    get_signal: Callable[[], int]
    console: Console
    num_skipped: int = 0

    def run(self, name: str, train: Callable[[Progress], Iterable[Row]]) -> list[Row]:
        """Returns all rows of a training; ``train`` is called unless the training has finished.

        Args:
          name: Unique in the experiment. It must hold all that the selectors have chosen.
          train: Yields the rows. If it does not restore, an interrupted training starts again.
        """
        if self.get_signal():
            _exit_stopped(self.console)
        identity = json.dumps([name, self.options], sort_keys=True)
        digest = hashlib.sha256(identity.encode()).hexdigest()[:8]
        words = re.findall(r"[a-z0-9]+", name.lower())
        folder = self.folder / "-".join([*words, digest])
        progress = Progress(folder, Record(name, self.options), self.get_signal, self.console)
        if progress.record.is_finished:
            self.num_skipped += 1
            return progress.record.rows
        for row in train(progress):
            progress.record.rows.append(row)
        progress.finish()
        return progress.record.rows


@contextlib.contextmanager
def open_trainings(
    config: Any, console: Console, *, selectors: Collection[str] = ()
) -> Iterator[Trainings]:
    """Yields the trainings in ``config.out``. Inside, Ctrl-C and SIGTERM save and exit with 75.

    Args:
      config: The experiment's options.
      console: For notes on what is resumed.
      selectors: Options that only choose which trainings run, such as ``seeds``.

    Raises:
      OSError: the hosts do not share the folder.
    """
    check_fingerprint(config)
    folder = config.out / "trainings"
    run_on_all_ranks(lambda: make_folder(folder))
    check_shared(folder)
    options = dataclasses.asdict(config)
    for name in ("out", *selectors):
        del options[name]
    with stop_on_signals() as get_signal:
        trainings = Trainings(folder, options, get_signal, console)
        yield trainings
    if trainings.num_skipped:
        console.print(
            f"Skipped {trainings.num_skipped} of the trainings, which had finished; remove "
            f"{folder} to repeat them.",
            soft_wrap=True,
        )


def _exit_stopped(console: Console) -> NoReturn:
    console.print("Stopped and saved; the same command resumes the experiment.")
    sys.exit(STOPPED)
