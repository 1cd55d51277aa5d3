"""Set operations on integers that are stored as lists of half-open ranges ``[start, stop]``.

Islands use them to track which samples have been read. Ranges are plain lists, so that they survive
a round trip through JSON.
"""

import bisect
import itertools
from collections.abc import Iterable

Ranges = list[list[int]]


def size(ranges: Ranges) -> int:
    """The number of elements."""
    return sum(stop - start for start, stop in ranges)


def union(*lists: Iterable[list[int]]) -> Ranges:
    """Returns the union as sorted ranges, merging ranges that overlap or touch."""
    result: Ranges = []
    for start, stop in sorted(one for ranges in lists for one in ranges):
        if result and start <= result[-1][1]:
            result[-1][1] = max(result[-1][1], stop)
        else:
            result.append([start, stop])
    return result


def without(ranges: Ranges, others: Ranges) -> Ranges:
    """The elements, in their order, that are not in ``others``, a result of :func:`union`."""
    result: Ranges = []
    for start, stop in ranges:
        number = bisect.bisect_right(others, start, key=lambda other: other[1])
        while number < len(others) and others[number][0] < stop:
            if start < others[number][0]:
                result.append([start, others[number][0]])
            start, number = others[number][1], number + 1
        if start < stop:
            result.append([start, stop])
    return result


def between(ranges: Ranges, first: int, end: int) -> Ranges:
    """The elements from ``first`` to before ``end``, in their order."""
    return [[max(a, first), min(b, end)] for a, b in ranges if max(a, first) < min(b, end)]


def split(ranges: Ranges, count: int) -> tuple[Ranges, Ranges]:
    """The first ``count`` elements, and the others."""
    for number, (start, stop) in enumerate(ranges):
        if count < stop - start:
            cut = start + max(count, 0)
            head = [[start, cut]] if cut > start else []
            return [*ranges[:number], *head], [[cut, stop], *ranges[number + 1 :]]
        count -= stop - start
    return list(ranges), []


def coarsened(ranges: Ranges, most: int) -> Ranges:
    """Fills the smallest gaps in a result of :func:`union` until at most ``most`` ranges remain."""
    gaps = [[before[1], after[0]] for before, after in itertools.pairwise(ranges)]
    gaps.sort(key=lambda gap: gap[1] - gap[0])
    return union(ranges, gaps[: max(len(ranges) - most, 0)])
