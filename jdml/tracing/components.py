"""Connected components, by union-find."""

import collections
from collections.abc import Iterable, Sequence


def find_root(parents: list[int], i: int) -> int:
    """Returns the root of node ``i`` in the union-find forest ``parents``."""
    while parents[i] != i:
        parents[i] = parents[parents[i]]  # Path halving speeds up later searches.
        i = parents[i]
    return i


def find_components[T](items: Sequence[T], links: Iterable[Sequence[T]]) -> list[list[T]]:
    """Groups the items into connected components, preserving their order.

    Each link is a sequence of items that belong to the same component.
    """
    indices, parents = {x: i for i, x in enumerate(items)}, list(range(len(items)))
    for link in links:
        for x in link[1:]:
            parents[find_root(parents, indices[x])] = find_root(parents, indices[link[0]])
    groups = collections.defaultdict(list)
    for x, i in indices.items():
        groups[find_root(parents, i)].append(x)
    return list(groups.values())
