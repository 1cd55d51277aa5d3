"""The records of a long metrics log, whose older part is read only when it is used.

The functions here take any sequence of records. Users always get a real list, because compiled
code, as in ``jax.tree`` or msgpack, accepts no substitute.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax

from jdml.train.monitor.log_reader import LogReader, Row
from jdml.train.monitor.log_summary import LogSummary, summarize_file


class LazyRows(Sequence[Row]):
    """The records of a log, of which those in its first ``unread`` bytes are not in memory.

    ``bool`` and negative indices read only as far back as they need to. Iteration and ``reversed``
    stream the older records without keeping them. ``len`` and other indices read all records.
    """

    def __init__(self, recent: Sequence[Row], reader: LogReader, unread: int) -> None:
        self._recent = list(recent)
        reader.keep_open()
        self._reader, self._unread = reader, unread
        self._first_unread, self._checksum = unread, reader.checksum(unread)
        self._file_summary: LogSummary | None = None

    def read_last(self, count: float) -> list[Row]:
        """Reads older records until ``count`` are in memory, or all; returns those in memory."""
        while self._unread and len(self._recent) < count:
            self._check_file()
            size = min(self._first_unread - self._unread, 1 << 24)  # doubles what has been read
            rows, (start, *_) = self._reader.read_tail(self._unread, math.inf, size)
            self._unread, self._checksum = start, self._reader.checksum(start)
            self._recent[:0] = rows
        return self._recent

    def _check_file(self) -> None:
        if self._unread and self._reader.checksum(self._unread) != self._checksum:
            raise OSError(
                f"{self._reader.path} was removed or replaced before its older records were "
                "read; access .rows before you change the run's folder."
            )

    def find(self, step: int) -> Row | None:
        """Implements :func:`find_row`."""
        if not self._unread or step >= self._recent[0]["step"]:
            return find_row(self._recent, step)
        lines = self._reader.lines(self._reader.find_offset(step, self._unread), self._unread)
        return find_row([self._reader.parse(x) for _, x in itertools.islice(lines, 1)], step)

    def summarize(self) -> LogSummary:
        """Implements :func:`summarize`."""
        if not self._unread:
            return summarize(self._recent)
        if self._file_summary is None:
            is_writer = jax.process_index() == 0
            self._file_summary = summarize_file(self._reader, self._unread, is_writer)
        # The file's summary may include some of the recent records.
        outline = self._file_summary.outline
        last = outline[-1]["step"] if outline else -math.inf
        return self._file_summary.extended([row for row in self._recent if row["step"] > last])

    def append(self, row: Row) -> None:
        self._recent.append(row)

    def pop(self) -> Row:
        self._file_summary = None
        return self.read_last(2).pop()  # one record always stays in memory

    def __len__(self) -> int:
        return len(self.read_last(math.inf))

    def __iter__(self) -> Iterator[Row]:
        self._check_file()
        older = (self._reader.parse(line) for _, line in self._reader.lines(0, self._unread))
        return itertools.chain(older, self._recent.copy())

    def __bool__(self) -> bool:
        return bool(self._recent)

    def __getitem__(self, index: Any) -> Any:
        first = index
        if isinstance(index, slice):
            is_from_end = index.step is None and (index.stop is None or index.stop < 0)
            first = index.start if is_from_end else None
        self.read_last(-first if isinstance(first, int) and first < 0 else math.inf)
        return self._recent[index]

    def __reversed__(self) -> Iterator[Row]:
        stop = self._unread
        yield from self._recent[::-1]
        while stop:
            self._check_file()
            rows, (stop, *_) = self._reader.read_tail(stop, math.inf)
            yield from reversed(rows)


def as_list(rows: Sequence[Row]) -> list[Row]:
    """Returns all records. For a list or ``LazyRows``, each call returns the same list."""
    if isinstance(rows, LazyRows):
        return rows.read_last(math.inf)
    return rows if isinstance(rows, list) else list(rows)


def accepts_lazy_rows[Callback: Callable[..., Any]](callback: Callback) -> Callback:
    """Marks one of jdml's own callbacks, for which :func:`call_with_rows` reads no records."""
    vars(callback)["accepts_lazy_rows"] = True
    return callback


def call_with_rows(callback: Callable[[Sequence[Row]], object], rows: Sequence[Row]) -> object:
    """Calls ``stop_when`` or a tracker's ``begin``; a user's function gets a list."""
    return callback(as_list(rows) if needs_list(callback) else rows)


def needs_list(callback: Callable[..., Any] | None) -> bool:
    """Checks for a user's callback, which gets all records as a list."""
    return callback is not None and not hasattr(callback, "accepts_lazy_rows")


def rows_back_to(rows: Sequence[Row], step: float) -> Iterator[Row]:
    """Yields the records from the newest one back to ``step``."""
    return itertools.takewhile(lambda row: row["step"] >= step, reversed(rows))


def rows_from(rows: Sequence[Row], step: float) -> list[Row]:
    """Returns the records from ``step`` on."""
    return list(rows_back_to(rows, step))[::-1]


def find_row(rows: Sequence[Row], step: int) -> Row | None:
    """Returns the record of a step, or None."""
    if isinstance(rows, LazyRows):
        return rows.find(step)
    return next((row for row in reversed(rows) if row["step"] == step), None)


def summarize(rows: Sequence[Row]) -> LogSummary:
    """Summarizes records. If they are all in memory, the outline has all of them."""
    return rows.summarize() if isinstance(rows, LazyRows) else LogSummary().extended(rows)
