"""Logs the metrics of a run to a JSON-lines file, which stays valid after crashes and resumes."""

import itertools
import json
import logging
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from jdml.runtime import storage
from jdml.runtime.full_disk import is_full
from jdml.train.monitor.trackers import Row as Row
from jdml.train.monitor.trackers import Tracker
from jdml.train.saving.file_lock import acquire, release

_log = logging.getLogger(__name__)


class MetricsLog:
    """A JSON-lines log with one record ``{"step": ..., ...}`` per step, listed in ``rows``.

    If writing fails, as on a full disk, one warning is logged. The records stay in memory, and are
    written as soon as possible.

    Args:
      path: The file; its folder is created if needed. ``None`` keeps records only in memory. In a
        bucket the whole file is rewritten about every half minute and by :meth:`flush`.
      resume_step: Step at which the run is resumed. Records of later steps are removed, because
        those steps will be repeated.
      write: Whether this process writes the file; True for one process only. The others only read
        it.
      trackers: Objects that also get every record, such as
        :class:`jdml.train.monitor.trackers.TensorBoard`. After their initial ``begin``, their
        errors are logged once instead of raised.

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
        self._file: _DiskFile | _BucketFile | None = None
        self._lock: Path | None = None
        self._trackers = trackers if write else ()
        self._failed: set[type] = set()  # the tracker classes whose failure has been logged
        self._has_warned = False  # about a failed write
        if self.path is not None:
            self.rows = _read_up_to(resume_step, self.path)
            if write:
                self._lock = self.path.with_name(f".{self.path.name}.in-use")
                acquire(self._lock, str(self.path))
                self.rows = _read_up_to(resume_step, self.path)  # reread now that it is locked
                self._file = self._rewrite_file(self.path)
        for tracker in self._trackers:
            tracker.begin(self.rows)

    def append(self, row: Row) -> None:
        """Adds a record and writes it to the file."""
        self.rows.append(row)
        self._write(lambda file: file.append(_to_json_line(row)))
        self._call_trackers(lambda tracker: tracker.append(row))

    def flush(self) -> None:
        """Writes any buffered records. ``fit`` calls this before it saves a checkpoint."""
        self._write(lambda file: file.flush())

    def back_to(self, step: int) -> None:
        """Removes the records after ``step``, because the run will repeat those steps."""
        self.rows = [row for row in self.rows if row["step"] <= step]
        if self._file is not None and self.path is not None:
            self._write(lambda file: file.close())
            self._file = self._rewrite_file(self.path)
        self._call_trackers(lambda tracker: tracker.begin(self.rows))

    def _write(self, call: Callable[["_DiskFile | _BucketFile"], None]) -> None:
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
        for tracker in self._trackers:
            try:
                call(tracker)
            except Exception as error:
                if type(tracker) not in self._failed:
                    self._failed.add(type(tracker))
                    _log.warning("%s fails; the run continues: %r", type(tracker).__name__, error)

    def _rewrite_file(self, path: Path) -> "_DiskFile | _BucketFile":
        kind = _BucketFile if storage.scheme_of(path) else _DiskFile
        return kind(path, "".join(_to_json_line(row) for row in self.rows))

    def close(self) -> None:
        """Closes the file and the trackers."""
        self._call_trackers(lambda tracker: tracker.close())
        self._trackers = ()
        self._write(lambda file: file.close())
        self._file = None
        if self._lock is not None:
            release(self._lock)
            self._lock = None

    def __enter__(self) -> "MetricsLog":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _DiskFile:
    """A local log file that only holds complete lines. If the disk is full, lines are buffered."""

    def __init__(self, path: Path, text: str) -> None:
        self._pending = bytearray()
        try:
            storage.replace_text(path, text)
        except OSError as error:
            if not is_full(error):
                raise
            # There is no space for a new copy, so truncate the file to the lines that still match.
            old = path.read_bytes().splitlines(keepends=True) if path.exists() else []
            pairs = zip(old, text.encode().splitlines(keepends=True), strict=False)
            size = sum(len(x) for x, _ in itertools.takewhile(lambda x: x[0] == x[1], pairs))
            with path.open("ab") as file:
                file.truncate(size)
            self._pending += text.encode()[size:]
        self._file = path.open("ab", buffering=0)

    def append(self, line: str) -> None:
        self._pending += line.encode()
        self.flush()

    def flush(self) -> None:
        size, written = self._file.seek(0, os.SEEK_END), 0
        try:
            while written < len(self._pending):
                written += self._file.write(memoryview(self._pending)[written:])
        finally:
            # If a write failed mid-line, remove the partial line from the file and keep it pending.
            complete = self._pending.rfind(b"\n", 0, written) + 1
            del self._pending[:complete]
            if complete < written:
                self._file.truncate(size + complete)

    def close(self) -> None:
        with self._file:
            self.flush()


class _BucketFile:
    """A log file in a bucket. Objects there cannot be appended to, so it is rewritten regularly."""

    def __init__(self, path: Path, text: str) -> None:
        self._path, self._text = path, [text]
        self._next_flush = 0.0
        self.flush()

    def append(self, line: str) -> None:
        self._text.append(line)
        if time.monotonic() > self._next_flush:
            self.flush()

    def flush(self) -> None:
        start = time.monotonic()
        self._text = ["".join(self._text)]
        try:
            storage.replace_text(self._path, self._text[0])
        finally:
            now = time.monotonic()
            # Writing takes at most 2 % of the time.
            self._next_flush = now + max(30.0, 50 * (now - start))

    def close(self) -> None:
        self.flush()


def read_metrics(path: str | os.PathLike[str]) -> list[Row]:
    """Returns a metrics file's records, ignoring a truncated last line; ``[]`` if it is missing.

    Raises:
      ValueError: the file has other contents.
    """
    path, rows = storage.as_path(path), []
    storage.refresh(path)
    lines = path.read_text("utf-8").splitlines(keepends=True) if path.exists() else []
    if (
        lines
        and not lines[-1].endswith("\n")
        and (len(lines) > 1 or _is_truncated_record(lines[0]))
    ):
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


def _is_truncated_record(text: str) -> bool:
    """Returns whether ``text`` could be a record truncated by a crash, possibly zero-filled."""
    start = '{"step": '
    return start.startswith(text.rstrip("\0")[: len(start)])


def _read_up_to(step: int, path: Path) -> list[Row]:
    return [row for row in read_metrics(path) if row["step"] <= step]


def _to_json_line(row: Row) -> str:
    return json.dumps(row) + "\n"
