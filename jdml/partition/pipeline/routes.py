"""Chooses the permutations that carry the results of each tick to the neighbouring stages.

A stage runs one operation in a tick, so it has at most one message: activations for the next stage,
or a gradient for the previous one. Most ticks need a single permutation, in which neighbours swap
their messages, so that a link carries both directions at once. Only if a stage receives from both
sides, or no swap covers the tick, the activations go first and the gradients second.

The program has one branch for each permutation. There are at most four for any number of stages, so
with more than two stages an idle stage may send zeros while others send their results.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from jdml.partition.pipeline.timetable import Timetable

Pairs = frozenset[tuple[int, int]]
"""``(source, target)`` of each message."""


class Route(NamedTuple):
    """At most one permutation in each tick.

    Attributes:
      permutations: The permutations of the program; the first is empty.
      taken: int32 ``[ticks]``, the index of each tick's permutation.
    """

    permutations: tuple[Pairs, ...]
    taken: NDArray[np.int32]

    def sends(self, stage: int) -> list[int]:
        """For each permutation, the number of ticks in which the stage sends with it."""
        return [
            int(np.sum(self.taken == index)) * (stage in dict(pairs))
            for index, pairs in enumerate(self.permutations)
        ]


def routes_of(timetable: Timetable) -> list[Route]:
    """The first permutation of each tick; and the second, of gradients, if any tick needs one."""
    columns = timetable.columns
    num_stages = columns["branch"].shape[1]

    def arriving(slots: NDArray[np.int32], step: int) -> Pairs:
        return frozenset(((s - step) % num_stages, s) for s in range(num_stages) if slots[s] >= 0)

    ring = [(s, (s + 1) % num_stages) for s in range(num_stages)]
    swaps = {
        name: {pair for s, t in edges for pair in ((s, t), (t, s))}
        for name, edges in (("even swap", ring[:-1:2]), ("odd swap", ring[1::2]))
    }
    firsts, seconds = [], []
    for tick in range(timetable.ticks):
        forward = arriving(columns["input_arrives"][tick], 1)
        back = arriving(columns["gradient_arrives"][tick], -1)
        first, second = ("forward", forward), ("back", back)
        swap = next((name for name, pairs in swaps.items() if forward | back <= pairs), None)
        if not forward:
            first, second = second, first
        elif back and swap:
            first, second = (swap, forward | back), ("back", frozenset())
        firsts.append(first)
        seconds.append(second)
    return [route for route in map(_route, (firsts, seconds)) if route.taken.any()]


def busiest(routes: list[Route], num_stages: int) -> int:
    """The stage that sends most messages."""
    return max(range(num_stages), key=lambda s: sum(sum(route.sends(s)) for route in routes))


def _route(ticks: list[tuple[str, Pairs]]) -> Route:
    """Joins the pairs of all ticks whose permutations have the same name."""
    joined: dict[str, Pairs] = {}
    for name, pairs in ticks:
        if pairs:
            joined[name] = joined.get(name, frozenset()) | pairs
    taken = [1 + list(joined).index(name) if pairs else 0 for name, pairs in ticks]
    return Route((frozenset(), *joined.values()), np.array(taken, np.int32))
