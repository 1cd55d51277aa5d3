"""Logs the metrics of a run to a JSON-lines file, which stays valid after crashes and resumes."""

import json
import logging
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TextIO

from jdml.runtime import storage
from jdml.train.monitor.trackers import Row as Row
from jdml.train.monitor.trackers import Tracker
from jdml.train.saving.claim import claim, release

_log = logging.getLogger(__name__)


class MetricsLog:
    """Appends rows ``{"step": ..., ...}`` to a JSON-lines file.

    Args:
      path: The file; its folder is created if needed. ``None`` keeps rows only in memory. In a
        bucket the whole file is rewritten about every half minute and by :meth:`flush`.
      resume_step: Step at which the run is resumed. Rows of later steps are removed, because those
        steps will be repeated.
      write: Whether this process writes the file; True for one process only. The others only read
        it.
      trackers: Objects that also get every row, such as
        :class:`jdml.train.monitor.trackers.TensorBoard`. Once they have begun, an error of theirs
        is only logged, once.

    Raises:
      ValueError: the file has other contents. It is not changed.
      OSError: another process writes to the file. The message names the process.
    """

    def __init__(
        self,
        path: str | os.PathLike[str] | None,
        resume_step: int = 0,
        write: bool = True,
        trackers: Sequence[Tracker] = (),
    ) -> None:
        self.path = None if path is None else storage.as_path(path)
        self.rows: list[Row] = []
        self._file: TextIO | _BucketFile | None = None
        self._lock: Path | None = None
        self._trackers = trackers if write else ()
        self._failed: set[type] = set()
        if self.path is not None:
            self.rows = _up_to(resume_step, self.path)
            if write:
                self._lock = self.path.with_name(f".{self.path.name}.in-use")
                claim(self._lock, str(self.path))
                self.rows = _up_to(resume_step, self.path)  # rows of the run that is resumed
                self._file = self._rewritten(self.path)
        for tracker in self._trackers:
            tracker.begin(self.rows)

    def append(self, row: Row) -> None:
        """Adds a row and writes it to the file."""
        self.rows.append(row)
        if self._file is not None:
            self._file.write(_line(row))
            self._file.flush()
        self._tell(lambda tracker: tracker.append(row))

    def flush(self) -> None:
        """Makes sure that all rows are stored; ``fit`` calls this before it saves a checkpoint."""
        if isinstance(self._file, _BucketFile):
            self._file.upload()

    def back_to(self, step: int) -> None:
        """Removes the rows of later steps, because the run will repeat them."""
        self.rows = [row for row in self.rows if row["step"] <= step]
        if self._file is not None and self.path is not None:
            self._file.close()
            self._file = self._rewritten(self.path)
        self._tell(lambda tracker: tracker.begin(self.rows))

    def _tell(self, call: Callable[[Tracker], object]) -> None:
        """Calls each tracker; one that fails must not end the run, whose log has every row."""
        for tracker in self._trackers:
            try:
                call(tracker)
            except Exception as error:
                if type(tracker) not in self._failed:
                    self._failed.add(type(tracker))
                    _log.warning("%s fails; the run goes on: %r", type(tracker).__name__, error)

    def _rewritten(self, path: Path) -> "TextIO | _BucketFile":
        if storage.scheme_of(path):
            return _BucketFile(path, "".join(_line(row) for row in self.rows))
        storage.replace_text(path, "".join(_line(row) for row in self.rows))
        return path.open("a")

    def close(self) -> None:
        """Closes the file and the trackers."""
        self._tell(lambda tracker: tracker.close())
        self._trackers = ()
        if self._file is not None:
            self._file.close()
            self._file = None
        if self._lock is not None:
            release(self._lock)
            self._lock = None

    def __enter__(self) -> "MetricsLog":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _BucketFile:
    """A log file in a bucket. Objects there cannot be appended to, so it is rewritten regularly."""

    def __init__(self, path: Path, text: str) -> None:
        self._path, self._text = path, [text]
        self._next = 0.0
        self.upload()

    def write(self, text: str) -> None:
        self._text.append(text)

    def flush(self) -> None:
        if time.monotonic() > self._next:
            self.upload()

    def upload(self) -> None:
        began = time.monotonic()
        self._text = ["".join(self._text)]
        storage.replace_text(self._path, self._text[0])
        now = time.monotonic()
        self._next = now + max(30.0, 50 * (now - began))  # writing takes at most 2 % of the time

    def close(self) -> None:
        self.upload()


def read_metrics(path: str | os.PathLike[str]) -> list[Row]:
    """The rows of a metrics file, without an incomplete last line; empty if there is no file.

    Raises:
      ValueError: the file has other contents.
    """
    path, rows = storage.as_path(path), []
    storage.refresh(path)
    lines = path.read_text("utf-8").splitlines(keepends=True) if path.exists() else []
    if lines and not lines[-1].endswith("\n") and (len(lines) > 1 or _begins_a_row(lines[0])):
        lines.pop()
    for line in lines:
        try:
            row = json.loads(line)
        except json.JSONDecodeError:
            row = None
        if not isinstance(row, dict) or "step" not in row:
            raise ValueError(
                f'{path} is not a metrics log: expected lines such as {{"step": 1, ...}}, got '
                f"{line[:60]!r}. Use another folder; nothing was overwritten."
            )
        rows.append(row)
    return rows


def _begins_a_row(text: str) -> bool:
    """Whether the text may be what a crash has left of a row; lost data can read as zeros."""
    start = '{"step": '
    return start.startswith(text.rstrip("\0")[: len(start)])


def _up_to(step: int, path: Path) -> list[Row]:
    return [row for row in read_metrics(path) if row["step"] <= step]


def _line(row: Row) -> str:
    return json.dumps(row) + "\n"
