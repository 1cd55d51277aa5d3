"""The levels of recomputation between none and all, and the order in which they are compiled."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from jdml.plan.step_plan import NO_RECOMPUTATION, Recomputation

_ROOM_OF_FIRST = 1.25
"""A cautious program still fits if its temporary arrays take so many times their estimate."""

_LEAST, _MOST = 0.9, 1.05
"""What further blocks keep, as shares of their estimate after one program has corrected it."""

_WORTH_COMPILING = 0.02
"""After a program that fits, another is compiled only to save this share of a step's time."""


class Estimate(NamedTuple):
    """The time that a level adds, as a share of a step's; and the bytes of temporary arrays."""

    slowdown: float
    size: float


def worthwhile(estimates: Mapping[Recomputation, Estimate]) -> dict[Recomputation, Estimate]:
    """The levels that are smaller than all faster ones, from the fastest to the last resort."""
    everything, found = max(estimates), dict[Recomputation, Estimate]()
    ranked = sorted(estimates, key=estimates.__getitem__)
    for level in ranked[: ranked.index(everything)]:
        if all(estimates[level].size < x.size for x in found.values()):
            found[level] = estimates[level]
    return found | {everything: estimates[everything]}


def search_level(
    estimates: Mapping[Recomputation, Estimate],
    measure: Callable[[Recomputation], float],
    room: float,
) -> Recomputation:
    """The fastest level that few measurements can show to fit, or else the one that needs least.

    The result is always a measured level, so that the step compiles no further program. The first
    attempt is therefore cautious: it is the fallback for the second, which aims close to the limit.

    Args:
      estimates: Those of all levels that are allowed.
      measure: The true bytes of temporary arrays. It is asked about a third level only if two
        were too large.
      room: The bytes that they may take.
    """
    sizes = {level: x.size for level, x in worthwhile(estimates).items()}
    everything = max(sizes)

    def cautious(scale: float) -> Recomputation:
        return next((x for x in sizes if _ROOM_OF_FIRST * scale * sizes[x] <= room), everything)

    first = cautious(1)
    measured = measure(first)
    scale = measured / sizes[first]
    if measured > room:
        second = cautious(scale)
        return second if measure(second) <= room else min(first, second, everything, key=measure)

    def is_promising(level: Recomputation) -> bool:
        # An estimate that was too high counts arrays that XLA fuses away, in every block. One that
        # was too low rather lacks something that exists once, such as a kernel's workspace.
        added = min(scale, 1) * (sizes[level] - sizes[first])
        # A step that may fit without any recomputation gets the benefit of the doubt.
        return measured + (_LEAST if level == NO_RECOMPUTATION else _MOST) * added <= room

    second = next(filter(is_promising, sizes))
    gain = estimates[first].slowdown - estimates[second].slowdown
    return second if gain >= _WORTH_COMPILING and measure(second) <= room else first
