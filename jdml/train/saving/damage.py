"""Skips damaged checkpoints on a restore, and renames them before the run saves again.

Every process must call these functions. ``damaged`` is the set of steps that have been skipped.
"""

import errno
import logging
from collections.abc import Callable
from pathlib import Path

import jax

from jdml.runtime.messages import all_gather
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import CheckpointWarning
from jdml.train.saving import folder as folders
from jdml.train.saving import reading, record

_log = logging.getLogger(__name__)


def read_first_intact[T](
    folder: Path, read: Callable[[int], T], step: int | None, damaged: set[int]
) -> T:
    """Reads the given step, or else tries the checkpoints from newest to oldest."""
    reasons = []
    for candidate in reading.agreed_steps_from_newest(folder) if step is None else [step]:
        try:
            return read(candidate)
        except reading.DamagedCheckpoint as reason:
            reasons.append(f"step {candidate}: {reason}")
            if step is None:
                damaged.add(candidate)
                _warn(f"Checkpoint of step {candidate} in {folder} skipped: {reason}.")
    raise OSError(
        errno.EIO,
        f"no checkpoint could be restored:{record.format_list(reasons)}\nRestore another copy "
        "of the folder, or start a new run in another folder",
        str(folder),
    )


def add_broken_steps(folder: Path, damaged: set[int]) -> None:
    """Warns once about steps whose record is missing; all processes find the same steps."""
    broken = set(folders.broken_steps(folder)) - damaged
    for step in sorted(broken):
        _warn(
            f"The folder of step {step} in {folder} is skipped: its record is missing, so the "
            "checkpoint is incomplete. It is renamed, not removed, when the run saves again."
        )
    damaged |= broken


def clean_up(folder: Path, damaged: set[int]) -> None:
    """Removes what interrupted saves have left, and finds broken steps. It needs the lock."""
    if jax.process_index() == 0:
        folders.remove_interrupted(folder)
    all_gather(None)  # no process lists the folder before the removal
    add_broken_steps(folder, damaged)
    all_gather(None)  # all have listed the folder before a step is renamed


def set_aside(folder: Path, damaged: set[int]) -> None:
    """Renames the damaged steps, so that they can be saved again. It needs the lock."""
    if not damaged:
        return
    if jax.process_index() == 0:
        folders.set_aside(folder, damaged)
    damaged.clear()
    all_gather(None)  # no process lists the folder before the steps are renamed


def _warn(message: str) -> None:
    _log.error(message)
    warn(message, CheckpointWarning)
