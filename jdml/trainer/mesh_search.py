"""Finds the best layouts that fit, by branch and bound.

A layout's lower bound is cheap, because it leaves out the activations. The full prediction searches
for micro-batches and recomputed blocks, and is made only for layouts that can still win.
"""

import functools
import math
from collections.abc import Sequence

from jdml import plan
from jdml.plan.planner import plainness
from jdml.trainer.costs import ABOUT_EQUAL, Costs

_MOST_WORK = 1.25
"""A layout is left out if it computes more than so many times what another does. An axis that finds
nothing to divide sends nothing, which makes a small step look fast."""


class MeshSearch:
    """A search among these layouts; ``accumulates`` allows it to choose micro-batches."""

    def __init__(
        self, costs: Costs, memory: float, layouts: Sequence[plan.Layout], accumulates: bool
    ) -> None:
        self._memory, self._option = memory, costs.best if accumulates else costs.plain
        bounds = (costs.case(x, memory).lower_bound(x) for x in layouts)
        self._bounds = sorted((x for x in bounds if x.fits), key=lambda x: x.seconds)
        self._fitting = functools.cache(self._predict)

    def fast(self, known_seconds: float = math.inf) -> list[plan.Prediction]:
        """All that are about as fast as the fastest, which may be a known one; in order of time."""
        found, least = [], known_seconds
        for bound in self._bounds:
            if bound.seconds <= ABOUT_EQUAL * least and (one := self._accepted(bound.layout)):
                found.append(one)
                least = min(least, one.seconds)
        fast = (x for x in found if x.seconds <= ABOUT_EQUAL * least)
        return sorted(fast, key=lambda x: x.seconds)

    def plain(self) -> list[plan.Prediction]:
        """The plainest, down to the first that cannot recompute less; in order of time."""
        found: list[plan.Prediction] = []
        for bound in sorted(self._bounds, key=plainness, reverse=True):
            plainer = (x for x in found if plainness(x) > plainness(bound))
            if any(x.recomputed <= bound.recomputed for x in plainer):
                break
            if one := self._accepted(bound.layout):
                found.append(one)
        return sorted(found, key=lambda x: x.seconds)

    def _accepted(self, layout: plan.Layout) -> plan.Prediction | None:
        """The prediction, if the layout fits and no other that fits computes much less."""
        if (found := self._fitting(layout)) is None:
            return None
        much_less = found.flops / _MOST_WORK
        rivals = (self._fitting(x.layout) for x in self._bounds if x.flops < much_less)
        return None if any(x and x.flops < much_less for x in rivals) else found

    def _predict(self, layout: plan.Layout) -> plan.Prediction | None:
        option = self._option(layout, self._memory)
        return option.prediction if option and option.prediction.fits else None
