"""Chooses an earlier checkpoint, and lets a custom loop continue from it in the same folder.

Restoring changes nothing. When the loop then saves, the checkpoints after the restored one move to
a subfolder, which can be read like any other.
"""

import dataclasses
import errno
import itertools
import logging
from pathlib import Path
from typing import Any, NamedTuple

from jdml._checks import abridged, refuse
from jdml.runtime import storage
from jdml.runtime.messages import all_gather, run_on_rank0
from jdml.runtime.warn import log_once_per_job
from jdml.train.saving import arguments, reading
from jdml.train.saving import folder as folders
from jdml.train.saving.best_step import find_best_step

_log = logging.getLogger(__name__)


class RewindTarget(NamedTuple):
    """The checkpoint that a restore has chosen, and whether it was given as ``"best"``."""

    step: int
    is_best: bool


@dataclasses.dataclass
class RewindState:
    """What a ``Checkpointer`` knows of the checkpoint from which its loop continues.

    Attributes:
      choice: The step that ``restore`` was asked for, until the next save.
      held_step: The newest step that it has saved or read, unless the loop has gone back since.
      has_explained: Whether it has said that a restore was not taken for a rewind.
    """

    choice: RewindTarget | None = None
    held_step: int = -1
    has_explained: bool = False

    def notice_restore(self, given: Any, chosen: int | None, step: int, newest: int) -> None:
        """Records that ``restore(step=given)``, which has meant ``chosen``, has read ``step``."""
        is_best = isinstance(given, str) and given == "best"
        self.choice = None if chosen is None else RewindTarget(chosen, is_best)
        if chosen in (None, newest):
            self.held_step = step

    def continue_from(self, choice: RewindTarget) -> None:
        """Records that the loop trains this restored state, so that its next save rewinds."""
        if self.choice is not None:
            self.choice = choice  # A later restore may have read another step, as a reference.
            self.held_step = min(self.held_step, choice.step)

    def notice_step(self, number: int | None) -> None:
        """Concludes from the step that the loop has just taken whether it has gone back."""
        if self.choice is not None and number == self.choice.step + 1 < self.held_step:
            self.held_step = self.choice.step

    def finish_rewind(self, step: int) -> int | str:
        """Records a rewind to ``step``, and returns the new value of ``rewound_to``."""
        is_best = self.choice == RewindTarget(step, is_best=True)
        self.held_step = min(self.held_step, step)
        self.choice = None
        return "best" if is_best else step

    def explain_kept_steps(self, restored: int) -> None:
        """Says once that a restore of an earlier step was not taken for a rewind."""
        if not self.has_explained:
            log_once_per_job(
                _log,
                "Step %d was restored after step %d, and the checkpoints after it are kept. If the "
                "loop continues from it, call saver.rewind(%d) after restoring.",
                restored,
                self.held_step,
                restored,
            )
        self.has_explained = True


def means_newest(step: Any) -> bool:
    """Checks whether the ``step=`` of a restore, which may be an array, is None or ``"last"``."""
    return step is None or (isinstance(step, str) and step == "last")


def find_chosen_step(folder: Path, step: Any) -> int | None:
    """Converts the ``step=`` of a restore to an existing step, or to None for the newest."""
    if means_newest(step):
        return None
    if isinstance(step, str) and step == "best":
        return find_best_step(folder)
    if isinstance(step, str):
        refuse("restore", "step", step, "a step's number, 'best' or 'last'")
    number = arguments.to_step_number("restore", step)
    steps = reading.agreed_steps(folder)
    if number not in steps:
        message = f"no checkpoint of step {number}; there are {steps or 'none'}"
        raise FileNotFoundError(errno.ENOENT, message, str(folder))
    return number


def set_later_steps_aside(folder: Path, step: int) -> None:
    """Moves the checkpoints after ``step`` to ``abandoned-N``. Every process must call this."""

    def move() -> None:
        later = [number for number in folders.complete_steps(folder) if number > step]
        if not later:
            return
        candidates = (folder / f"abandoned-{number}" for number in itertools.count(1))
        target = next(path for path in candidates if not path.exists())
        if not storage.scheme_of(folder):
            target.mkdir()
        # The newest moves last, so that a run that is killed meanwhile resumes from either end.
        for number in later:
            storage.rename(folder / str(number), target / str(number))
        _log.warning(
            "The run continues from step %d, and its later checkpoints (%s) were moved to %s. To "
            "resume it, restore without step=.",
            step,
            abridged(later, 8),
            target,
        )
        for best in {folder / "best", folder.parent / "best"} - {folder}:
            if best.exists() and any(number > step for number in folders.complete_steps(best)):
                _log.warning(
                    "%s still has later steps. If they belong to this run, call rewind(%d) of its "
                    "Checkpointer too.",
                    best,
                    step,
                )

    all_gather(None)  # all have listed the folder before a step is renamed
    run_on_rank0(move)
