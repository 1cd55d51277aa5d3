"""A summary of a metrics log, whose size does not depend on the number of steps.

It has what plots and closing messages need. A long log caches it in the hidden file
``.NAME.summary``, which is computed again if it is missing or does not match the log.
"""

import contextlib
import itertools
import json
import math
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jdml.runtime import bounded_json, storage
from jdml.train.monitor.log_reader import TAIL_BYTES, LogReader, Row

_FORMAT = "jdml.log-summary.1"
_MAX_INTERVALS = 512  # about the width of a plot in pixels
_ROWS_AT_ONCE = 5000


class LogSummary(NamedTuple):
    """The totals of a log, and some of its records.

    Attributes:
      num_rows: The number of records.
      num_skipped: The number of records with ``skipped == 1``.
      outline: Records in their order, with at least their scalars. They include the lowest, highest
        and last value of each metric. For each of a few hundred intervals of steps, they also
        include the first value of each metric, and the lowest and highest loss.
    """

    num_rows: int = 0
    num_skipped: int = 0
    outline: Sequence[Row] = ()

    def extended(self, rows: Sequence[Row]) -> LogSummary:
        """Returns the summary after these further records, which all join the outline."""
        num_skipped = self.num_skipped + sum(row.get("skipped") == 1 for row in rows)
        return LogSummary(self.num_rows + len(rows), num_skipped, [*self.outline, *rows])


def summarize_file(reader: LogReader, stop: int, updates_cache: bool) -> LogSummary:
    """Summarizes at least the first ``stop`` bytes of a log, which must end with a line."""
    cache = reader.path.with_name(f".{reader.path.name}.summary")
    summary, cached_size = LogSummary(), 0
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        stored = bounded_json.read(cache)[_FORMAT]
        if stored["checksum"] == reader.checksum(stored["size"]):
            summary, cached_size = LogSummary(**stored["summary"]), stored["size"]
    rows = _read_scalars(reader, cached_size, stop)
    while batch := list(itertools.islice(rows, _ROWS_AT_ONCE)):
        summary = summary.extended(batch)
        summary = summary._replace(outline=_select_outline(summary.outline))
    if stop - cached_size >= TAIL_BYTES and updates_cache:
        with contextlib.suppress(OSError):
            stored = {"size": stop, "checksum": reader.checksum(stop), "summary": summary._asdict()}
            storage.replace_text(cache, json.dumps({_FORMAT: stored}))
    return summary


def _read_scalars(reader: LogReader, start: int, stop: int) -> Iterator[Row]:
    for _, line in reader.lines(start, stop):
        try:
            row = reader.parse(line)
        except ValueError:  # a damaged old line must not end the run
            continue
        yield {name: x for name, x in row.items() if _is_scalar(x)}


def _is_scalar(value: object) -> bool:
    return isinstance(value, float) or (isinstance(value, int) and abs(value) <= sys.float_info.max)


def _select_outline(rows: Sequence[Row]) -> list[Row]:
    # With a power of two, each interval is a union of the intervals of an earlier selection.
    width = 1 << int(rows[-1]["step"] // _MAX_INTERVALS).bit_length()
    intervals = [row["step"] // width for row in rows]
    kept: set[int] = set()
    for name in set[str]().union(*rows):
        values = {i: x for i, row in enumerate(rows) if math.isfinite(x := row.get(name, math.nan))}
        if not values:
            continue
        value_at = values.__getitem__
        kept |= {min(values, key=value_at), max(values, key=value_at), max(values)}
        for _, group in itertools.groupby(values, intervals.__getitem__):
            indices = list(group)
            kept.add(indices[0])
            if name == "loss":
                kept |= {min(indices, key=value_at), max(indices, key=value_at)}
    return [rows[i] for i in sorted(kept)]
