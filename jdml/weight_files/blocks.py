"""Covers slices of a tensor with a few contiguous blocks, each of which is one request to a bucket.

A request takes as long as the transfer of several megabytes. So a block holds whole rows, even if
only some of their columns are needed, and it serves all slices that overlap it.
"""

import math
from collections.abc import Iterator, Sequence

Index = tuple[slice, ...]
"""A slice with start and stop for each dim."""

ELEMENTS = 2**23
"""Maximum number of elements in a block."""


def covering_blocks(shape: tuple[int, ...], indexes: Sequence[Index]) -> Iterator[Index]:
    """Yields disjoint blocks that together cover the slices ``indexes``, which must be nonempty."""
    if not shape:
        yield ()
        return
    row, whole = math.prod(shape[1:]), tuple(slice(0, size) for size in shape[1:])
    for start, stop in _merged([index[0] for index in indexes]):
        if row <= ELEMENTS and stop - start > 1:
            for at in range(start, stop, ELEMENTS // row):
                yield slice(at, min(at + ELEMENTS // row, stop)), *whole
            continue
        # Each row needs a separate request anyway, so fetch only the required parts of the row.
        for at in range(start, stop):
            inner = [index[1:] for index in indexes if index[0].start <= at < index[0].stop]
            for block in covering_blocks(shape[1:], inner):
                yield slice(at, at + 1), *block


def common_part(one: Index, other: Index) -> tuple[Index, Index]:
    """Returns the intersection of two slices, relative to the first and relative to the second."""
    in_one, in_other = [], []
    for a, b in zip(one, other, strict=True):
        start = max(a.start, b.start)
        stop = max(start, min(a.stop, b.stop))
        in_one.append(slice(start - a.start, stop - a.start))
        in_other.append(slice(start - b.start, stop - b.start))
    return tuple(in_one), tuple(in_other)


def _merged(ranges: Sequence[slice]) -> list[list[int]]:
    """Start and stop of each run of ranges that touch or overlap."""
    runs: list[list[int]] = []
    for start, stop in sorted((x.start, x.stop) for x in ranges):
        if runs and start <= runs[-1][1]:
            runs[-1][1] = max(runs[-1][1], stop)
        else:
            runs.append([start, stop])
    return runs
