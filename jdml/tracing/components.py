"""Connected components, by union-find."""

import collections
from collections.abc import Iterable, Sequence
from typing import TypeVar

T = TypeVar("T")


def find_root(parents: list[int], i: int) -> int:
    """The number that stands for the component of ``i``, in a forest of these parents."""
    while parents[i] != i:
        parents[i] = parents[parents[i]]  # halves the path for later searches
        i = parents[i]
    return i


def find_components(items: Sequence[T], links: Iterable[Sequence[T]]) -> list[list[T]]:
    """The items in groups, all in the given order, such that each link lies within one group."""
    numbers, parents = {x: i for i, x in enumerate(items)}, list(range(len(items)))
    for link in links:
        for x in link[1:]:
            parents[find_root(parents, numbers[x])] = find_root(parents, numbers[link[0]])
    groups = collections.defaultdict(list)
    for x, i in numbers.items():
        groups[find_root(parents, i)].append(x)
    return list(groups.values())
