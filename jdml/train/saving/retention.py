"""Removes the checkpoints that a run no longer keeps.

A save lists the folder once, and makes further requests only for the newest few steps and those
that it removes.
"""

import dataclasses
import logging
from pathlib import Path

from jdml.runtime.storage import scheme_of
from jdml.train.saving import folder as folders
from jdml.train.saving.best_step import to_score
from jdml.train.saving.reading import CheckpointRemoved, read_record

_log = logging.getLogger(__name__)
_CHECKED_IN_BUCKET = 4


@dataclasses.dataclass
class RetentionPolicy:
    """The checkpoints to keep in a folder; the fields are arguments of ``Checkpointer``."""

    folder: Path
    keep: int
    keep_every: int
    best_metric: str | None
    best_mode: str
    keep_best: int
    _scores: dict[int, float | None] = dataclasses.field(default_factory=dict)
    _protected: set[int] = dataclasses.field(default_factory=set)

    def remove_old_steps(self, newest: int) -> None:
        """Applies the policy after step ``newest`` is complete. Only one process calls it."""
        self._scores.pop(newest, None)  # the step may replace a damaged one
        self._protected.discard(newest)
        steps = [step for step in folders.list_step_numbers(self.folder) if step <= newest]
        kept = self._find_best(steps) | self._protected
        for step in self._skip_latest(steps):
            if step in kept or (self.keep_every and step % self.keep_every == 0):
                continue
            if others := folders.foreign_files(self.folder, step):
                self._protect(step, f"it holds {others[0]}")
            else:
                folders.remove_step(self.folder, step)

    def _skip_latest(self, steps: list[int]) -> list[int]:
        """Returns the steps before the ``keep`` newest that have a record."""
        older, count = steps[:-1], 1
        while older and count < self.keep:
            path = folders.record_path(self.folder, older.pop())
            # In a bucket each check is a request, so older steps are assumed to have one.
            if (scheme_of(self.folder) and count >= _CHECKED_IN_BUCKET) or path.exists():
                count += 1
        return older

    def _protect(self, step: int, reason: str) -> None:
        self._protected.add(step)
        _log.warning("%s is kept, because %s", self.folder / str(step), reason)

    def _find_best(self, steps: list[int]) -> set[int]:
        if self.best_metric is None:
            return set()
        known = self._scores
        self._scores = {n: known[n] if n in known else self._read_score(n) for n in steps}
        ranking = sorted((score, n) for n, score in self._scores.items() if score is not None)
        return {step for _, step in ranking[-self.keep_best :]}

    def _read_score(self, step: int) -> float | None:
        """Returns a score where higher is better and NaN is lowest, or None without the metric."""
        try:
            value = read_record(self.folder, step)["metrics"][self.best_metric]
        except (CheckpointRemoved, KeyError):
            return None
        except (FileNotFoundError, NotADirectoryError, ValueError):
            self._protect(step, "its record cannot be read, and it may be the best")
            return None
        return to_score(value, self.best_mode)
