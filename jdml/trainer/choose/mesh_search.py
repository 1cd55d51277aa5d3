"""Finds the best layouts that fit, by branch and bound.

A layout's lower bound is cheap, because it leaves out the activations. The full prediction searches
for micro-batches and recomputed blocks, and is made only for layouts that can still win.
"""

import functools
import math
from collections.abc import Callable, Sequence

from jdml import plan
from jdml.plan.planner import plainness
from jdml.trainer.choose.costs import ABOUT_EQUAL, Costs, Option

_MOST_WORK = 1.25
"""A layout is left out if it computes more than so many times what another does. An axis that finds
nothing to divide sends nothing, which makes a small step look fast."""

_OptionOf = Callable[[plan.Layout], Option | None]


class MeshSearch:
    """A search among these layouts; ``accumulates`` allows it to choose micro-batches."""

    def __init__(
        self, costs: Costs, memory: float, layouts: Sequence[plan.Layout], accumulates: bool
    ) -> None:
        bounds = (costs.case(x, memory).lower_bound(x) for x in layouts)
        self._bounds = sorted((x for x in bounds if x.fits), key=lambda x: x.seconds)
        self._own_count = costs.task.accumulate
        self._exact = _if_it_fits(costs.best if accumulates else costs.plain, memory)
        self._optimistic = _if_it_fits(costs.optimistic, memory) if accumulates else self._exact

    def fast(self, known_seconds: float = math.inf) -> list[plan.Prediction]:
        """Those about as fast as the fastest, which may be a known one; in order of time."""
        # The gradient is traced for the cost of micro-batches only if they would win for free.
        if not (found := self._fast(self._optimistic, known_seconds)):
            return []
        winner = max((x.prediction for x in found), key=plainness)
        if (exact := self._exact(winner.layout)) and exact.prediction.seconds <= winner.seconds:
            certain = [exact, *(x for x in found if x.accumulate == self._own_count and x != exact)]
            return sorted((x.prediction for x in certain), key=lambda x: x.seconds)
        return [x.prediction for x in self._fast(self._exact, known_seconds)]

    def plain(self) -> list[plan.Prediction]:
        """The plainest, down to the first that cannot recompute less; in order of time."""
        found: list[plan.Prediction] = []
        for bound in sorted(self._bounds, key=plainness, reverse=True):
            plainer = (x for x in found if plainness(x) > plainness(bound))
            if any(x.recomputed <= bound.recomputed for x in plainer):
                break
            if (one := self._exact(bound.layout)) and not self._is_wasteful(one.prediction):
                found.append(one.prediction)
        return sorted(found, key=lambda x: x.seconds)

    def _fast(self, option_of: _OptionOf, least: float) -> list[Option]:
        found = []
        for bound in self._bounds:
            if bound.seconds > ABOUT_EQUAL * least:
                break
            one = option_of(bound.layout)
            # Recomputation counts in the time already, so only the bound's work can be waste.
            if one and not self._is_wasteful(bound):
                found.append(one)
                least = min(least, one.prediction.seconds)
        fast = (x for x in found if x.prediction.seconds <= ABOUT_EQUAL * least)
        return sorted(fast, key=lambda x: x.prediction.seconds)

    def _is_wasteful(self, prediction: plan.Prediction) -> bool:
        """Whether another layout that fits computes much less."""
        much_less = prediction.flops / _MOST_WORK
        rivals = (self._exact(x.layout) for x in self._bounds if x.flops < much_less)
        return any(x and x.prediction.flops < much_less for x in rivals)


def _if_it_fits(choose: Callable[[plan.Layout, float], Option | None], memory: float) -> _OptionOf:
    @functools.cache
    def option_of(layout: plan.Layout) -> Option | None:
        option = choose(layout, memory)
        return option if option and option.prediction.fits else None

    return option_of
