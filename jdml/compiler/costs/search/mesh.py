"""Searches for the best mesh layout by branch and bound, without compiling anything.

A full prediction can be expensive, because it may search for micro-batches or trace the gradient.
So each layout starts with a cheap lower bound, and only the layout that looks best is refined.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Literal, Protocol

from jdml.compiler.costs.factors import WAIT_TOLERANCE
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.roofline import Prediction

MeshGoal = Literal["time", "data parallelism", "least recomputation"]

_MIN_BUBBLE_FACTOR = 9 / 8
"""The smallest default pipeline, 2 stages with 8 micro-batches, takes the time of 9."""


class MeshCostModel(Protocol):
    """The candidate layouts of a training step, with their predicted costs."""

    def layouts(self) -> Sequence[Layout]:
        """Returns the layouts that are always considered."""

    def pipeline_layouts(self) -> Sequence[Layout]:
        """Returns extra pipeline layouts. This is expensive, so it runs only if they may win."""

    def predictions(self, layout: Layout) -> Iterator[Prediction | None]:
        """Yields increasingly tight lower bounds, ending with the full prediction.

        Yielding None rules the layout out.
        """


@dataclasses.dataclass(frozen=True)
class PredictedMeshes:
    """A cost model whose full prediction is cheap enough to compute for every layout."""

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
    """The criteria for choosing among the layouts that fit into memory.

    Attributes:
      goal: The objective. Ties go to the layout without stages that has the most data parallelism.
      tolerance: Times within this factor of the shortest count as a tie.
      max_flops_ratio: A layout is excluded if its FLOPs exceed another's by more than this factor.
      compares_bytes: Whether the last tie goes to the fewest bytes sent, not the shortest time.
    """

    goal: MeshGoal = "time"
    tolerance: float = 1.0
    max_flops_ratio: float = math.inf
    compares_bytes: bool = False


@dataclasses.dataclass(frozen=True)
class MeshResult:
    """The result of :func:`search_mesh`.

    Attributes:
      best: The prediction for the chosen layout; None if no layout fits.
      decided_by: The goal, or ``"data parallelism"`` if less recomputation changed nothing.
      ranked: One entry per layout, sorted by time, with fitting layouts first. An entry is a lower
        bound if that was enough to rule out its layout.
    """

    best: Prediction | None
    decided_by: MeshGoal
    ranked: tuple[Prediction, ...]

    @property
    def smallest(self) -> Prediction:
        return min(self.ranked, key=lambda x: x.memory.total)


def search_mesh(models: Iterable[MeshCostModel], preference: MeshPreference) -> MeshResult:
    """Finds the best layout of the first cost model that has a layout that fits.

    Later models are fallbacks, which may use the memory's safety margin, micro-batches or chunks.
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
    """A layout with the tightest bound that is known for it.

    Attributes:
      first_bound: The initial, cheapest lower bound.
      bound: The latest lower bound.
      may_fit: False once a bound exceeds the memory, or the cost model rules the layout out.
      is_exact: Whether ``bound`` is the full prediction.
    """

    def __init__(self, predictions: Iterator[Prediction | None]) -> None:
        first = next(predictions)
        assert first is not None
        self._remaining = predictions
        self.first_bound = self.bound = first
        self.may_fit = first.fits
        self.is_exact = False

    def refine(self) -> None:
        """Advances to the next bound. Once none is left, ``bound`` is the full prediction."""
        try:
            tighter = next(self._remaining)
        except StopIteration:
            self.is_exact = True
        else:
            self.bound = tighter or self.bound
            self.may_fit = tighter is not None and tighter.fits


class _MeshSearch:
    """The search state for one cost model. Refined bounds are reused between queries."""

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
        """Checks whether communication costs the fastest layout more than a pipeline's bubble."""
        fastest = self._best_by(lambda x: x.seconds)
        assert fastest is not None
        pipelined_seconds = self._preference.tolerance * _MIN_BUBBLE_FACTOR * fastest.kernel_seconds
        return fastest.seconds > pipelined_seconds

    def _choose(self) -> tuple[Prediction | None, MeshGoal]:
        """Returns the best prediction (None if nothing fits), and the goal that decided."""
        goal = self._preference.goal
        if goal == "time":
            if (fastest := self._best_by(lambda x: x.seconds)) is None:
                return None, goal
            # Choose the simplest of the layouts that are within the tolerance of the fastest.
            max_seconds = self._preference.tolerance * fastest.seconds
            max_wait_seconds = fastest.wait_seconds + WAIT_TOLERANCE * fastest.seconds

            def is_slower(x: Prediction) -> bool:
                return x.seconds > max_seconds or x.wait_seconds > max_wait_seconds

            return self._best_by(lambda x: (is_slower(x), self._rank_simplicity(x))), goal
        simplest = self._best_by(self._rank_simplicity)
        if goal == "least recomputation":
            # `recomputed` is the fraction of the layers that are rematerialized.
            best = self._best_by(lambda x: (x.recomputed, self._rank_simplicity(x)))
            if best is not simplest:
                return best, goal
        return simplest, "data parallelism"

    def _rank_simplicity(self, prediction: Prediction) -> tuple[float, ...]:
        """Returns a sort key: no stages, then more data parallelism, more FSDP, and less time.

        The axis ``expert`` counts as FSDP, so the time decides between the two.
        """
        layout = prediction.layout
        cost = prediction.seconds
        if self._preference.compares_bytes:
            cost = sum(transfer.sent_bytes for transfer in prediction.exchanges)
        return layout.stage > 1, -layout.data, -layout.fsdp * layout.expert, cost

    def _best_by(self, key: Callable[[Prediction], Any]) -> Prediction | None:
        """Returns the fitting, non-wasteful prediction with the smallest key, or None."""
        remaining = list(self._layouts)
        while (best := _refine_to_minimum(remaining, key)) and self._is_wasteful(best):
            remaining.remove(best)
        return best.bound if best else None

    def _is_wasteful(self, candidate: _BoundedLayout) -> bool:
        """Checks whether another layout that fits needs far fewer FLOPs per chip.

        An axis that shards nothing repeats work but sends nothing, which makes a small step look
        fast. The padding of experts is left out, because it differs between useful layouts too.
        """
        # The goal "time" already charges for remat, so it uses the first bound, which has none.
        reference = candidate.first_bound if self._preference.goal == "time" else candidate.bound
        threshold_flops = reference.unpadded_flops / self._preference.max_flops_ratio
        # A pipeline reports the FLOPs of its busiest stage, so it is compared only with pipelines.
        rivals = [
            x
            for x in self._layouts
            if x.bound.unpadded_flops < threshold_flops
            and (x.bound.layout.stage > 1) == (reference.layout.stage > 1)
        ]
        cheapest = _refine_to_minimum(rivals, lambda x: x.unpadded_flops)
        return cheapest is not None and cheapest.bound.unpadded_flops < threshold_flops


def _refine_to_minimum(
    layouts: Sequence[_BoundedLayout], key: Callable[[Prediction], Any]
) -> _BoundedLayout | None:
    """Returns the fitting layout with the smallest key, refining bounds only as needed.

    A tighter bound must never have a smaller key. The result is None if no layout fits.
    """
    while True:
        best = min((x for x in layouts if x.may_fit), key=lambda x: key(x.bound), default=None)
        if best is None or best.is_exact:
            return best
        best.refine()
