"""Keeps what depends on private data without noise from other users, and from trackers."""

import contextlib
import stat
from collections.abc import Sequence
from pathlib import Path

from jdml.runtime import storage
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import PrivacyWarning
from jdml.train.monitor.log_reader import Row
from jdml.train.monitor.log_rows import accepts_lazy_rows, call_with_rows
from jdml.train.monitor.trackers import Tracker, WeightsAndBiases, keep_console_from_wandb

_PUBLIC_METRICS = ("step", "epoch", "learning_rate", "epsilon")
_OTHER_USERS = stat.S_IRWXG | stat.S_IRWXO


class WithPrivateMetrics:
    """Lets a tracker have all metrics of a private run: ``WithPrivateMetrics(TensorBoard(...))``.

    These depend on the data without noise, so ε does not hold against whoever reads them. Other
    trackers get only ``step``, ``epoch``, ``learning_rate`` and ``epsilon``.
    """

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker

    @accepts_lazy_rows
    def begin(self, rows: Sequence[Row]) -> None:
        """Passes on all records so far."""
        call_with_rows(self.tracker.begin, rows)

    def append(self, row: Row) -> None:
        """Passes on a new record."""
        self.tracker.append(row)

    def close(self) -> None:
        """Closes the tracker."""
        self.tracker.close()


def is_of_private_step(row: Row) -> bool:
    """Returns whether a record of the metrics log has the metrics of a private step."""
    return "rows_not_finite" in row


def select_public_metrics(row: Row) -> Row:
    """Returns the entries of a private run's record that do not depend on its data."""
    return {name: row[name] for name in _PUBLIC_METRICS if name in row}


def keep_console_private(trackers: Sequence[Tracker]) -> None:
    """Keeps the progress lines from wandb, unless the user gives it the private metrics anyway."""
    informed = [x.tracker for x in trackers if isinstance(x, WithPrivateMetrics)]
    if not any(isinstance(tracker, WeightsAndBiases) for tracker in informed):
        keep_console_from_wandb(trackers)


def restrict_to_owner(path: Path) -> None:
    """Removes other users' permissions on a file or a folder, which is created if it is missing.

    It does nothing in a bucket, whose own policy decides.
    """
    if storage.scheme_of(path):
        return
    with contextlib.suppress(FileExistsError):
        path.mkdir(stat.S_IRWXU, parents=True)
    with contextlib.suppress(OSError):  # some file systems refuse this, and others ignore it
        path.chmod(path.stat().st_mode & ~_OTHER_USERS)
    if path.stat().st_mode & _OTHER_USERS:
        warn(
            f"Other users may read {path}, which reveals private data, because this user or file "
            "system cannot change its permissions. Use a folder of your own.",
            PrivacyWarning,
        )
