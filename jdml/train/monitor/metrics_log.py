"""Logs the metrics of a run to a JSON-lines file, which stays valid after crashes and resumes.

A resumed run reads only the end of the file, and only the newest records stay in memory. So neither
time nor memory depends on the number of steps.
"""

import array
import contextlib
import itertools
import json
import logging
import math
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from jdml.runtime import bounded_json, storage
from jdml.train.monitor.log_files import LogFile, open_log_file
from jdml.train.monitor.log_reader import TAIL_BYTES, LogReader
from jdml.train.monitor.log_reader import Row as Row
from jdml.train.monitor.log_rows import LazyRows, as_list, call_with_rows
from jdml.train.monitor.log_summary import summarize_file
from jdml.train.monitor.trackers import Tracker
from jdml.train.privacy import access
from jdml.train.saving.file_lock import acquire, release

_log = logging.getLogger(__name__)

RELEASE_BYTES = 1 << 22
"""Each time the file has grown by this much, the older half of the records leaves memory."""


class MetricsLog:
    """A JSON-lines log with one record ``{"step": ..., ...}`` per step, listed in ``rows``.

    If writing fails, as on a full disk, one warning is logged. The records stay in memory, and are
    written as soon as possible.

    Args:
      path: The file; its folder is created if needed. ``None`` keeps records only in memory. In a
        bucket the file is updated about every half minute and by :meth:`flush`.
      resume_step: Step at which the run is resumed. Records of later steps are removed, because
        those steps will be repeated.
      write: Whether this process writes the file; True for one process only. The others only read
        it.
      trackers: Objects that also get every record, such as
        :class:`jdml.train.monitor.trackers.TensorBoard`. After their initial ``begin``, their
        errors are logged once instead of raised. For a private run, see
        :class:`WithPrivateMetrics`.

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
        self.lazy_rows: list[Row] | LazyRows = []  # internal: `rows` without the full read
        self._file: LogFile | None = None
        # The offsets in the file of the last records, followed by the end of the last one.
        self._offsets = array.array("q", [0])
        self._checkpoint_offset: int | None = None  # of the last record before the last flush
        self._keeps_all_rows = False
        self._new_bytes = 0  # since records were last released
        self._lock: Path | None = None
        self.trackers = trackers if write else ()
        self._failed: set[type] = set()  # the tracker classes whose failure has been logged
        self._has_warned = False  # about a failed write
        if self.path is not None:
            self._read(self.path, resume_step)
            if write:
                self._lock = self.path.with_name(f".{self.path.name}.in-use")
                acquire(self._lock, str(self.path))
                self._read(self.path, resume_step)  # reread now that it is locked
                self._file = open_log_file(self.path, self._offsets[-1])
            self._remove_after(resume_step)
        self._summarized = self._offsets[0]
        self._is_private = False
        if any(map(access.is_of_private_step, self._get_recent_rows())):
            self._keep_private()
        for tracker in self.trackers:
            self._begin(tracker)

    @property
    def rows(self) -> list[Row]:
        """All records. The first access reads the older part of a long log."""
        self.keep_all_rows()
        self.lazy_rows = as_list(self.lazy_rows)
        return self.lazy_rows

    @rows.setter
    def rows(self, rows: list[Row]) -> None:
        self.keep_all_rows()
        self.lazy_rows = rows

    def keep_all_rows(self) -> None:
        """Releases no more records from memory, for a caller that keeps reading all of them."""
        self._keeps_all_rows = True

    def append(self, row: Row) -> None:
        """Adds a record and writes it to the file."""
        if not self._is_private and access.is_of_private_step(row):
            self._keep_private()
        self._add(row)
        self._call_trackers(lambda tracker: tracker.append(self._select_for(tracker, row)))
        if self.path and self._new_bytes > RELEASE_BYTES and not self._keeps_all_rows:
            self._new_bytes = 0
            with contextlib.suppress(OSError, ValueError):  # The records then stay in memory.
                self._release_older_half(self.path)

    def replace_last(self, row: Row) -> None:
        """Replaces the last record by another one of the same step."""
        self.back_to(row["step"] - 1)
        self.append(row)

    def _release_older_half(self, path: Path) -> None:
        """Drops older records from memory, provided that they can be read back from the file."""
        recent = self._get_recent_rows()
        count = len(recent) // 2
        reader = LogReader(path)
        size = storage.size_of(path) or 0
        start = self._offsets[count]
        if self._file is None:  # The writer's records have other times, and so other lengths.
            start = reader.find_offset(recent[count]["step"], size)
        # The file may lag behind, as in a bucket or on a full disk.
        _, line = next(reader.lines(start, size), (start, b""))
        if line and reader.parse(line)["step"] == recent[count]["step"]:
            self.lazy_rows = LazyRows(recent[count:], reader, start)
            shift = start - self._offsets[count]
            self._offsets = array.array("q", [offset + shift for offset in self._offsets[count:]])

    def _keep_private(self) -> None:
        """Keeps the metrics of a private run from trackers, and the file from other users."""
        self._is_private = True
        if self.path is not None and self._file is not None:
            access.restrict_to_owner(self.path)
        if any(map(self._is_restricted, self.trackers)):
            _log.warning(
                "Trackers get no metric of private data, unless they are wrapped in "
                "jdml.train.WithPrivateMetrics."
            )

    def _is_restricted(self, tracker: Tracker) -> bool:
        return self._is_private and not isinstance(tracker, access.WithPrivateMetrics)

    def _select_for(self, tracker: Tracker, row: Row) -> Row:
        return access.select_public_metrics(row) if self._is_restricted(tracker) else row

    def _begin(self, tracker: Tracker) -> None:
        if self._is_restricted(tracker):
            tracker.begin([access.select_public_metrics(row) for row in self.lazy_rows])
        else:
            call_with_rows(tracker.begin, self.lazy_rows)

    def flush(self) -> None:
        """Writes any buffered records. ``fit`` calls this before it saves a checkpoint."""
        # This checkpoint may never be completed, so the run may return to the previous one.
        self._write(lambda file: self._settle(file, self._checkpoint_offset or 0))
        self._checkpoint_offset = self._last_offset

    def back_to(self, step: int) -> None:
        """Removes the records after ``step``, because the run will repeat those steps."""
        if isinstance(self.lazy_rows, list):
            self.lazy_rows = self.lazy_rows.copy()  # the caller may have kept the earlier list
        self._remove_after(step)
        self._call_trackers(self._begin)

    @property
    def _last_offset(self) -> int:
        """The offset of the last record, which a resumed run may replace."""
        return self._offsets[-2:][0]

    def _get_recent_rows(self) -> list[Row]:
        """Returns the records whose offsets are known."""
        return self.lazy_rows[1 - len(self._offsets) :]

    def _read(self, path: Path, step: int) -> None:
        self.lazy_rows, offsets = _read_end(path, step)
        self._offsets = array.array("q", offsets)

    def _add(self, row: Row) -> None:
        line = b"" if self.path is None else (json.dumps(row) + "\n").encode()
        self._new_bytes += len(line)
        self.lazy_rows.append(row)
        self._offsets.append(self._offsets[-1] + len(line))
        self._write(lambda file: file.append(line))

    def _remove_after(self, step: int) -> None:
        if self.path and self._offsets[0] and self._get_recent_rows()[0]["step"] > step:
            self._read(self.path, step)  # process 0 may already have truncated the file
        # A hook can set the step number back, so records that stay may follow those that go.
        later = list(itertools.dropwhile(lambda row: row["step"] <= step, self._get_recent_rows()))
        for _ in later:
            self.lazy_rows.pop()
            self._offsets.pop()
        self._write(lambda file: file.truncate(self._offsets[-1]))
        if self._checkpoint_offset is not None:
            self._checkpoint_offset = min(self._checkpoint_offset, self._last_offset)
        for row in later:
            if row["step"] <= step:
                self._add(row)
        self._write(lambda file: file.flush())

    def _settle(self, file: LogFile, size: int) -> None:
        """Flushes the file, and saves later writes and resumes the work for its first bytes."""
        file.flush()
        file.settle(size)
        if self.path is not None and size - self._summarized >= 2 * TAIL_BYTES:
            summarize_file(LogReader(self.path), size, updates_cache=True)
            self._summarized = size

    def _write(self, call: Callable[[LogFile], None]) -> None:
        """Applies ``call`` to the file, if any. Errors only warn, to not lose unsaved training."""
        try:
            if self._file is not None:
                call(self._file)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "%s cannot be written: %s. The run continues, and writes the missing records "
                    "if space is freed before it ends.",
                    self.path,
                    error.strerror or error,
                )

    def _call_trackers(self, call: Callable[[Tracker], object]) -> None:
        """Applies ``call`` to each tracker. Errors only warn, since the log has every record."""
        for tracker in self.trackers:
            try:
                call(tracker)
            except Exception as error:
                if type(tracker) not in self._failed:
                    self._failed.add(type(tracker))
                    _log.warning("%s fails; the run continues: %r", type(tracker).__name__, error)

    def close(self) -> None:
        """Closes the file and the trackers."""
        self._call_trackers(lambda tracker: tracker.close())
        self.trackers = ()
        self._write(lambda file: self._settle(file, self._checkpoint_offset or self._last_offset))
        self._write(lambda file: file.close())
        self._file = None
        if self._lock is not None:
            release(self._lock)
            self._lock = None

    def __enter__(self) -> MetricsLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class RecentLog(MetricsLog):
    """The log of a run that was given none. Only the loop reads it, so it forgets old records."""

    _MIN_ROWS = 1_000

    def __init__(self) -> None:
        super().__init__(None)

    def append(self, row: Row) -> None:
        super().append(row)
        if len(self.lazy_rows) >= 2 * self._MIN_ROWS:
            self.lazy_rows = self.lazy_rows[self._MIN_ROWS :]
            del self._offsets[: self._MIN_ROWS]


def read_metrics(path: str | os.PathLike[str]) -> list[Row]:
    """Returns a metrics file's records, ignoring a truncated last line; ``[]`` if it is missing.

    Raises:
      ValueError: the file has other contents.
    """
    reader, size = LogReader(storage.as_path(path)), storage.size_of(path) or 0
    # Most logs take a single read, which is consistent even while a run truncates the file.
    lines = list(reader.lines(0, size, block=bounded_json.MAX_BYTES))
    return [reader.parse(line) for _, line in lines]


def open_metrics(path: Path) -> Sequence[Row]:
    """Like :func:`read_metrics`, but reads and checks older records only when they are used."""
    return _read_end(path, math.inf)[0]


def copy_metrics(source: Path, target: Path, step: int) -> None:
    """Copies a log up to and including ``step``, without parsing it."""
    size = LogReader(source).find_offset(step + 1, storage.size_of(source) or 0)
    with storage.replacing(target, "wb") as file:
        file.writelines(storage.read_blocks(source, 0, size))


def _read_end(path: Path, step: float) -> tuple[list[Row] | LazyRows, list[int]]:
    """Returns a log's records, and the offsets of those that were read, back to ``step``."""
    reader = LogReader(path)
    rows, offsets = reader.read_tail(storage.size_of(path) or 0, step)
    return LazyRows(rows, reader, offsets[0]) if offsets[0] else rows, offsets
