"""Reads parts of a metrics log, a file with one JSON record per line."""

import bisect
import os
import weakref
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jdml.runtime import bounded_json, storage
from jdml.train.monitor.log_files import COMPARED_BYTES

Row = dict[str, Any]

TAIL_BYTES = 1 << 18
"""The number of bytes at the end of a log that are read when it is opened."""


class LogReader:
    """Reads the lines of a log by their offsets in bytes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor: int | None = None

    def keep_open(self) -> None:
        """Keeps a local file readable even if its folder is moved or removed."""
        if storage.scheme_of(self.path) is None and hasattr(os, "pread"):
            self._descriptor = os.open(self.path, os.O_RDONLY)
            weakref.finalize(self, os.close, self._descriptor)

    def checksum(self, stop: int) -> int:
        """Returns a checksum of the last lines before ``stop``, which identifies a log."""
        return zlib.crc32(self._read(max(stop - COMPARED_BYTES, 0), stop))

    def lines(self, start: int, stop: int, block: int = 1 << 20) -> Iterator[tuple[int, bytes]]:
        """Yields the offset and the text of each line that lies entirely within a range.

        Raises:
          ValueError: a line is too long; or the file has a single unfinished line, which is not the
            start of a record.
        """
        offset = max(start - 1, 0)  # the byte before shows whether a line begins
        rest = bytearray()
        for position in range(offset, stop, block):
            end = min(position + block, stop)
            data = self._read(position, end)
            lines = data.split(b"\n")
            rest += lines[0]
            bounded_json.check_size(len(rest), f"a line of {self.path}")
            if len(lines) > 1:
                lines[0], rest = bytes(rest), bytearray(lines[-1])
            for line in lines[:-1]:
                if offset >= start:
                    yield offset, line + b"\n"
                offset += len(line) + 1
            if position + len(data) < end:
                break
        # A crash can leave a part of a record, possibly filled with zeros.
        if start == offset == 0 and not b'{"step": '.startswith(rest.rstrip(b"\0")[:9]):
            raise self._not_a_log(bytes(rest))

    def read_tail(self, stop: int, step: float, size: int = 0) -> tuple[list[Row], list[int]]:
        """Reads the last records before ``stop``: back to ``step``, and at least ``size`` bytes.

        Returns:
          The records; and their offsets, followed by the end of the last one.
        """
        size = max(size, TAIL_BYTES)
        while True:
            # A single read is consistent even while another process truncates the file.
            lines = list(self.lines(max(stop - size, 0), stop, block=size + 1))
            if size >= stop or (lines and self.parse(lines[0][1])["step"] <= step):
                break
            size *= 2
        ends = [offset + len(line) for offset, line in lines]
        return [self.parse(line) for _, line in lines], [lines[0][0] if lines else 0, *ends]

    def find_offset(self, step: int, stop: int) -> int:
        """Returns the offset at which the records before ``step`` end, by bisection."""

        def has_reached(start: int) -> bool:
            first = next(self.lines(start, stop, COMPARED_BYTES), None)
            return first is None or self.parse(first[1])["step"] >= step

        starts = range(TAIL_BYTES, stop, TAIL_BYTES)
        end = TAIL_BYTES * bisect.bisect_left(starts, True, key=has_reached)
        for offset, line in self.lines(end, stop, TAIL_BYTES):
            if self.parse(line)["step"] >= step:
                return offset
            end = offset + len(line)
        return end

    def parse(self, line: bytes) -> Row:
        """Returns the record of a line; raises ``ValueError`` if it has none."""
        try:
            row = bounded_json.parse(line, self.path)
        except ValueError:
            row = None
        match row:
            case {"step": int(step) | float(step)} if abs(step) < 2**63:
                return row
        raise self._not_a_log(line)

    def _not_a_log(self, line: bytes) -> ValueError:
        return ValueError(
            f'{self.path} is not a metrics log: expected lines such as {{"step": 1, ...}}, got '
            f"{line[:60].decode(errors='replace')!r}. Use another folder; nothing was overwritten."
        )

    def _read(self, start: int, stop: int) -> bytes:
        if self._descriptor is not None:
            return os.pread(self._descriptor, stop - start, start)
        try:
            return storage.read_between(self.path, start, stop)
        except OSError:
            if (storage.size_of(self.path) or 0) > start:
                raise
            return b""  # a bucket refuses a range that begins after the end
