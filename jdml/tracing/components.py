"""Groups items by their keys, or by the links between them."""

import collections
from collections.abc import Callable, Collection, Iterable, Sequence


def group_by[T, K](items: Iterable[T], get_key: Callable[[T], K]) -> dict[K, list[T]]:
    """Returns the items with each key, in their order, as a ``defaultdict``."""
    groups = collections.defaultdict(list)
    for item in items:
        groups[get_key(item)].append(item)
    return groups


def group_by_each[T, K](
    items: Iterable[T], get_keys: Callable[[T], Iterable[K]]
) -> dict[K, list[T]]:
    """Like :func:`group_by`, but lists an item under each of its keys."""
    groups = collections.defaultdict(list)
    for item in items:
        for key in get_keys(item):
            groups[key].append(item)
    return groups


def find_reachable[T](
    start: Iterable[T], edges: Iterable[tuple[Iterable[T], Collection[T]]]
) -> set[T]:
    """Returns ``start`` and the items reachable from it along ``(sources, targets)`` edges."""
    stack = list(start)
    if not stack:
        return set()
    successors: dict[T, list[T]] = collections.defaultdict(list)
    for sources, targets in edges:
        for source in sources:
            successors[source] += targets
    reached: set[T] = set()
    while stack:
        if (item := stack.pop()) not in reached:
            reached.add(item)
            stack += successors[item]
    return reached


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
    return list(group_by(indices, lambda x: find_root(parents, indices[x])).values())
