"""Removes the checkpoints that a run no longer keeps, and none of another run.

Each record has the run's settings, which later saves inherit, and its ``first_step`` in the folder.
A save continues the folder's run if the script has saved or restored the newest checkpoint.
Otherwise it is the first step of a new run, which leaves all earlier steps alone.

A run keeps its latest steps, its best ones, the last one before a NaN (``finite.py``), and its
*milestones*: the multiples of the current ``keep_every``, or of the one in their own record.

A save lists the folder once, and makes further requests only for the newest few steps and those
that it removes.
"""

import dataclasses
import logging
from pathlib import Path
from typing import Self

from jdml._checks import check_int
from jdml.migrations.retention import migrate_retention
from jdml.runtime.storage import scheme_of
from jdml.runtime.warn import log_once_per_job
from jdml.train.saving import folder as folders
from jdml.train.saving.best_step import describe_rule, get_default_mode, to_score
from jdml.train.saving.finite import get_finite_steps
from jdml.train.saving.reading import CheckpointRemoved, newest_record, read_record
from jdml.train.saving.record import Json

_log = logging.getLogger(__name__)
_CHECKED_IN_BUCKET = 4
_DEFAULT_COUNTS = {"keep": 3, "keep_best": 1, "keep_every": 0}


def read_newest(folder: Path) -> Json:
    """Returns the newest record with its entries on retention, or ``{}`` if there is none."""
    return migrate_retention(newest_record(folder), lambda: folders.complete_steps(folder))


@dataclasses.dataclass(frozen=True)
class Retention:
    """The arguments of ``Checkpointer`` that say what to keep; None stands for the folder's."""

    keep: int | None = None
    keep_best: int | None = None
    keep_every: int | None = None
    best_metric: str | None = None
    best_mode: str | None = None

    def __post_init__(self) -> None:
        for name, minimum in ("keep", 1), ("keep_best", 1), ("keep_every", 0):
            if (count := getattr(self, name)) is not None:
                check_int("Checkpointer", name, count, minimum)
        if self.best_mode not in (None, "min", "max"):
            raise ValueError(f'best_mode must be "min" or "max", got {self.best_mode!r}.')

    def inherit(self, previous: Json) -> Self:
        """Fills in the settings that a record has and the script has left out."""
        missing = [name for name in _DEFAULT_COUNTS if getattr(self, name) is None]
        inherited = {name: previous.get(name) for name in missing}
        rule = previous.get("best")
        if rule and self.best_metric is None:
            inherited |= {"best_metric": rule["metric"], "best_mode": rule["mode"]}
        elif rule and self.best_metric == rule["metric"]:
            inherited["best_mode"] = self.best_mode or rule["mode"]
        return dataclasses.replace(self, **inherited)

    def to_record(self, previous: Json) -> Json:
        """Returns the settings for the record after ``previous``, which may be empty."""
        settings, entries = self.inherit(previous), Json()
        for name, default in _DEFAULT_COUNTS.items():
            entries[name] = int(getattr(settings, name) or default)
        if (metric := settings.best_metric) is not None:
            mode = settings.best_mode or get_default_mode("Checkpointer", metric)
            entries["best"] = describe_rule(metric, mode, previous)
        return entries


def find_first_step(folder: Path, step: int, previous: Json, is_own: bool) -> int:
    """Returns the ``first_step`` of a new record. ``is_own`` says whose ``previous`` is."""
    if is_own:
        return int(previous["first_step"])
    if previous:
        log_once_per_job(
            _log,
            "Step %d starts a new run in %s, because its state was not restored from step %d. The "
            "earlier checkpoints are never removed.",
            step,
            folder,
            previous["step"],
        )
    return step


def _is_milestone(step: int, record: Json) -> bool:
    keep_every = record.get("keep_every", 0)
    return bool(keep_every and step % keep_every == 0)


class RetentionPolicy:
    """Removes a folder's old steps, and caches what it has read of the others."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._settings: Json = {}
        self._scores: dict[int, float | None] = {}
        self._protected: set[int] = set()

    def follow(self, record: Json) -> None:
        """Takes the settings from the record that is about to be saved."""
        if record.get("best") != self._settings.get("best"):
            self._scores = {}
        self._settings = record

    def remove_old_steps(self, newest: int) -> None:
        """Applies the policy after step ``newest`` is complete. Only one process calls it."""
        self._scores.pop(newest, None)  # the step may replace a damaged one
        self._protected.discard(newest)
        listed = folders.list_step_numbers(self.folder)
        steps = [step for step in listed if self._settings["first_step"] <= step <= newest]
        kept = self._find_best(steps) | get_finite_steps(self._settings) | self._protected
        for step in self._skip_latest(steps):
            if step in kept or _is_milestone(step, self._settings):
                continue
            if self._was_saved_as_milestone(step):
                self._protected.add(step)
            elif others := folders.foreign_files(self.folder, step):
                self._protect(step, f"it holds {others[0]}")
            else:
                folders.remove_step(self.folder, step)

    def _skip_latest(self, steps: list[int]) -> list[int]:
        """Returns the steps before the ``keep`` newest that have a record."""
        older, count = steps[:-1], 1
        while older and count < self._settings["keep"]:
            path = folders.record_path(self.folder, older.pop())
            # In a bucket each check is a request, so older steps are assumed to have one.
            if (scheme_of(self.folder) and count >= _CHECKED_IN_BUCKET) or path.exists():
                count += 1
        return older

    def _was_saved_as_milestone(self, step: int) -> bool:
        try:
            return _is_milestone(step, read_record(self.folder, step))
        except CheckpointRemoved, FileNotFoundError, NotADirectoryError, ValueError:
            return False  # Without its record, a checkpoint cannot be restored.

    def _protect(self, step: int, reason: str) -> None:
        self._protected.add(step)
        _log.warning("%s is kept, because %s", self.folder / str(step), reason)

    def _find_best(self, steps: list[int]) -> set[int]:
        if (rule := self._settings.get("best")) is None:
            return set()
        known = self._scores
        self._scores = {n: known[n] if n in known else self._read_score(n, rule) for n in steps}
        ranking = sorted((score, n) for n, score in self._scores.items() if score is not None)
        return {step for _, step in ranking[-self._settings["keep_best"] :]}

    def _read_score(self, step: int, rule: Json) -> float | None:
        """Returns a score where higher is better and NaN is lowest, or None without the metric."""
        try:
            value = read_record(self.folder, step)["metrics"][rule["metric"]]
        except CheckpointRemoved, KeyError:
            return None
        except FileNotFoundError, NotADirectoryError, ValueError:
            self._protect(step, "its record cannot be read, and it may be the best")
            return None
        return to_score(value, rule["mode"])
