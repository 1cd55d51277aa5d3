"""The search for a mesh, by branch and bound. It compiles nothing.

A full prediction can be expensive, because it may search for micro-batches or trace the gradient.
So each layout starts with a cheap lower bound, and only the layout that looks best is refined.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Literal, Protocol

from jdml.plan.layout import Layout
from jdml.plan.roofline import Prediction

MeshGoal = Literal["time", "data parallelism", "least recomputation"]

_MIN_BUBBLE_FACTOR = 9 / 8
"""The bubble of two stages with their eight micro-batches lengthens a step by this factor."""


class MeshCostModel(Protocol):
    """Predicts a step on the layouts that are possible for it."""

    def layouts(self) -> Sequence[Layout]:
        """The layouts that are always considered."""

    def pipeline_layouts(self) -> Sequence[Layout]:
        """Layouts with stages that are expensive to find; asked for only if they may win."""

    def predictions(self, layout: Layout) -> Iterator[Prediction | None]:
        """Ever tighter lower bounds, and last the prediction; None rules the layout out."""


@dataclasses.dataclass(frozen=True)
class PredictedMeshes:
    """The cost model for predictions that are cheap enough to make them for every layout."""

    candidates: Sequence[Layout]
    predict: Callable[[Layout], Prediction]

    def layouts(self) -> Sequence[Layout]:
        return self.candidates

    def pipeline_layouts(self) -> Sequence[Layout]:
        return ()

    def predictions(self, layout: Layout) -> Iterator[Prediction]:
        yield self.predict(layout)


@dataclasses.dataclass(frozen=True)
class MeshPreference:
    """Which of the layouts that fit is the best.

    Attributes:
      goal: What decides. Ties go to the layout without stages that has most data parallelism.
      tolerance: Times within this factor of the shortest count as a tie.
      most_work: A layout is left out if it computes more than so many times what another does.
    """

    goal: MeshGoal = "time"
    tolerance: float = 1.0
    max_flops_ratio: float = math.inf


@dataclasses.dataclass(frozen=True)
class MeshResult:
    """The result of :func:`search_mesh`.

    Attributes:
      best: The prediction for the chosen layout; None if no layout fits.
      decided_by: The goal for which it was chosen.
      ranked: What is known of each layout, by time; those that fit come first. An entry is a lower
        bound if that was enough to rule out its layout.
    """

    best: Prediction | None
    decided_by: MeshGoal
    ranked: tuple[Prediction, ...]

    @property
    def smallest(self) -> Prediction:
        """The entry that needs the least memory."""
        return min(self.ranked, key=lambda x: x.memory.total)


def search_mesh(models: Iterable[MeshCostModel], preference: MeshPreference) -> MeshResult:
    """The best layout of the first cost model in which any fits.

    Later models are fallbacks, such as those with more memory or with micro-batches.
    """
    result = MeshResult(None, preference.goal, ())
    for model in models:
        search = _MeshSearch(preference)
        search.add(model, model.layouts())
        result = search.result()
        if result.best is None or (preference.goal == "time" and search.is_communication_bound()):
            search.add(model, model.pipeline_layouts())
            result = search.result()
        if result.best is not None:
            break
    return result


class _BoundedLayout:
    """A layout with the tightest bound that is known for it."""

    def __init__(self, predictions: Iterator[Prediction | None]) -> None:
        first = next(predictions)
        assert first is not None
        self._remaining = predictions
        self.first_bound = self.bound = first
        self.may_fit = first.fits
        self.is_exact = False

    def refine(self) -> None:
        """Takes the next bound; after the last one, ``known`` is the prediction."""
        try:
            tighter = next(self._remaining)
        except StopIteration:
            self.is_exact = True
        else:
            self.bound = tighter or self.bound
            self.may_fit = tighter is not None and tighter.fits


class _MeshSearch:
    """The layouts of one cost model; they keep their bounds from one question to the next."""

    def __init__(self, preference: MeshPreference) -> None:
        self._preference = preference
        self._layouts: list[_BoundedLayout] = []

    def add(self, model: MeshCostModel, layouts: Sequence[Layout]) -> None:
        self._layouts += [_BoundedLayout(model.predictions(x)) for x in layouts]

    def result(self) -> MeshResult:
        best, decided_by = self._choose()
        ranked = sorted((x.bound for x in self._layouts), key=lambda x: (not x.fits, x.seconds))
        return MeshResult(best, decided_by, tuple(ranked))

    def is_communication_bound(self) -> bool:
        """Whether exchanges cost the fastest layout more than the smallest bubble would."""
        fastest = self._best_by(lambda x: x.seconds)
        assert fastest is not None
        working = max(fastest.compute_seconds, fastest.memory_seconds)
        return fastest.seconds > self._preference.tolerance * _MIN_BUBBLE_FACTOR * working

    def _choose(self) -> tuple[Prediction | None, MeshGoal]:
        goal = self._preference.goal
        if goal == "time":
            fastest = self._best_by(lambda x: x.seconds)
            longest = self._preference.tolerance * fastest.seconds if fastest else 0
            return self._best_by(lambda x: (x.seconds > longest, _simplicity_key(x))), goal
        plainest = self._best_by(_simplicity_key)
        if goal == "least recomputation":
            best = self._best_by(lambda x: (x.recomputed, _simplicity_key(x)))
            if best is not plainest:
                return best, goal
        return plainest, "data parallelism"

    def _best_by(self, key: Callable[[Prediction], Any]) -> Prediction | None:
        remaining = list(self._layouts)
        while (best := _refine_to_minimum(remaining, key)) and self._is_wasteful(best):
            remaining.remove(best)
        return best.bound if best else None

    def _is_wasteful(self, candidate: _BoundedLayout) -> bool:
        """Whether another layout that fits computes much less.

        An axis that finds nothing to divide sends nothing, which makes a small step look fast.
        """
        # If time decides, recomputation has been counted already, and the first bound has none.
        own = candidate.first_bound if self._preference.goal == "time" else candidate.bound
        much_less = own.flops / self._preference.max_flops_ratio
        # A pipeline's operations are those of its busiest stage, so it is compared with pipelines.
        rivals = [
            x
            for x in self._layouts
            if x.bound.flops < much_less and (x.bound.layout.stage > 1) == (own.layout.stage > 1)
        ]
        least = _refine_to_minimum(rivals, lambda x: x.flops)
        return least is not None and least.bound.flops < much_less


def _refine_to_minimum(
    layouts: Sequence[_BoundedLayout], key: Callable[[Prediction], Any]
) -> _BoundedLayout | None:
    """The layout that fits with the least key. A tighter bound must never have a smaller key."""
    while True:
        least = min((x for x in layouts if x.may_fit), key=lambda x: key(x.bound), default=None)
        if least is None or least.is_exact:
            return least
        least.refine()


def _simplicity_key(prediction: Prediction) -> tuple[float, ...]:
    """A key that prefers no stages, then more data parallelism, more FSDP, and less time."""
    layout = prediction.layout
    return layout.stage > 1, -layout.data, -layout.fsdp, prediction.seconds
