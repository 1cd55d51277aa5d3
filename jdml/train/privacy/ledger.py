"""The *ledger* of a private run: files that record its steps, also those that a crash has lost.

Each launch of the script, called a *start*, has a file with its settings and its number of steps.
All processes call these functions, and process 0 uses the storage.
"""

import contextlib
import dataclasses
import json
import os
import re
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jdml.runtime import bounded_json, storage
from jdml.runtime.messages import run_on_rank0
from jdml.train.privacy.terms import DPConfig

FORMAT = "jdml.privacy.1"

_FILE_NAME = re.compile(r"[0-9a-f]{12}\.json")


class LedgerEntry(NamedTuple):
    """The number of steps that a start has taken or reserved, and their settings."""

    steps: int
    config: DPConfig


@dataclasses.dataclass(frozen=True)
class PrivacyLedger:
    """The entries of a run, by the id of their start."""

    entries: Mapping[str, LedgerEntry]

    @property
    def starts(self) -> list[str]:
        """The ids of all starts."""
        return sorted(self.entries)

    @property
    def steps(self) -> int:
        """The total number of steps."""
        return sum(entry.steps for entry in self.entries.values())

    @property
    def config(self) -> DPConfig | None:
        """The settings of the start with the largest ε; None before the first step."""
        used = [entry.config for entry in self.entries.values() if entry.steps]
        return max(used, key=lambda config: config.epsilon, default=None)

    def merge(self, other: PrivacyLedger) -> PrivacyLedger:
        """Returns the entries of both; of two for one start, that with more steps."""
        entries = dict(self.entries)
        for start, entry in other.entries.items():
            if start not in entries or entry.steps > entries[start].steps:
                entries[start] = entry
        return PrivacyLedger(entries)


class RunFolders(NamedTuple):
    """Where a run is stored.

    Attributes:
      root: The folder that holds all that the run writes.
      checkpoints: The folder of its checkpoints.
      ledgers: The folders from which the ledger is read. It is written to the first.
    """

    root: Path
    checkpoints: Path
    ledgers: tuple[Path, ...]

    @classmethod
    def of_run(cls, root: Path) -> RunFolders:
        """Returns the folders of ``Trainer.fit`` or ``run``, which a custom loop may share."""
        checkpoints = root / "checkpoints"
        return cls(root, checkpoints, (root / "privacy", checkpoints / ".privacy"))

    @classmethod
    def of_checkpointer(cls, folder: Path) -> RunFolders:
        """Returns the folders of a custom loop, which writes nothing outside of ``folder``."""
        of_run = (folder.parent / "privacy",) if folder.name == "checkpoints" else ()
        return cls(folder, folder, (folder / ".privacy", *of_run))


def new_start_id() -> str:
    """Returns a random id that is the same in all processes."""
    return str(run_on_rank0(lambda: uuid.uuid4().hex[:12]))


def read_ledger(run: Path | RunFolders) -> PrivacyLedger:
    """Reads the ledger of a run.

    Raises:
      ValueError: an entry is damaged, so the spent budget is unknown.
    """
    folders = run if isinstance(run, RunFolders) else RunFolders.of_run(run)

    def read_entries() -> list[tuple[str, int, dict[str, Any]]]:
        return [_read_entry(file) for folder in folders.ledgers for file in _list_files(folder)]

    # If both folders have a file of one start, that with more steps comes last.
    found = sorted(run_on_rank0(read_entries), key=lambda entry: entry[1])
    return PrivacyLedger(
        {start: LedgerEntry(steps, DPConfig(**terms)) for start, steps, terms in found}
    )


def write_entries(folder: Path, entries: Mapping[str, LedgerEntry]) -> None:
    """Durably writes entries into the folder of a ledger."""

    def write() -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for start, (steps, config) in entries.items():
            fields = {"format": FORMAT, "steps": steps, "terms": vars(config)}
            # The settings may be NumPy numbers.
            storage.replace_text(folder / f"{start}.json", json.dumps(fields, default=float) + "\n")
        if storage.scheme_of(folder) is None:
            _fsync_folder(folder)

    run_on_rank0(write)


def _list_files(folder: Path) -> list[Path]:
    storage.refresh(folder)
    try:
        return [file for file in storage.list_folder(folder) if _FILE_NAME.fullmatch(file.name)]
    except FileNotFoundError, NotADirectoryError:
        return []


def _read_entry(file: Path) -> tuple[str, int, dict[str, Any]]:
    with contextlib.suppress(ValueError, TypeError, KeyError):
        fields = bounded_json.read(file)
        if fields["format"] == FORMAT and fields["steps"] >= 0:
            return file.stem, int(fields["steps"]), vars(DPConfig(**fields["terms"]))
    raise ValueError(
        f"{file} is damaged, or has a later format than {FORMAT}, so the run cannot know what it "
        "has spent; restore the file."
    )


def _fsync_folder(folder: Path) -> None:
    """Makes a rename in ``folder`` survive a power loss, if the file system supports that."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
