"""A traced loss as the cost model of the search for a mesh."""

import dataclasses
import functools
from collections.abc import Callable, Iterator

from jdml.plan.layout import Layout
from jdml.plan.roofline import Prediction
from jdml.plan.traced.costs import TracedCostModel


@dataclasses.dataclass(frozen=True)
class TracedMeshCosts:
    """The layouts of a loss, each with the fewest recomputed blocks that fit.

    Attributes:
      model: The formulas.
      memory: The bytes that a step may use on a device.
      is_allowed: Whether a layout has the sizes that the user has fixed.
      accumulates: Whether each layout gets its best number of micro-batches.
      allows_stages: Whether pipelines are considered. Finding their layers takes further traces.
    """

    model: TracedCostModel
    memory: float
    is_allowed: Callable[[Layout], bool]
    accumulates: bool
    allows_stages: bool

    def layouts(self) -> list[Layout]:
        return list(filter(self.is_allowed, self.model.case(Layout(), self.memory).layouts()))

    def pipeline_layouts(self) -> list[Layout]:
        if not self.allows_stages:
            return []
        return list(filter(self.is_allowed, self.model.case(Layout(), self.memory).pipelines))

    def predictions(self, layout: Layout) -> Iterator[Prediction | None]:
        model, memory = self.model, self.memory
        case = model.case(layout, memory)
        yield case.lower_bound(layout)
        if not self.accumulates:
            yield case.predict(layout)
        else:
            # The gradient is traced for the cost of micro-batches only if they would win for free.
            for choose in (
                (model.find_ideal_accumulation, model.find_best_accumulation)
                if model.knows_speed
                else (model.find_best_accumulation,)
            ):
                found = choose(layout, memory)
                # The micro-batches may have been chosen for a share of the memory.
                yield dataclasses.replace(found.prediction, capacity=int(memory)) if found else None
        if layout.stage > 1 and not self.has_exact_pipelines:
            yield None

    @functools.cached_property
    def has_exact_pipelines(self) -> bool:
        """Whether pipelines give the loss's results; the proof takes a trace."""
        return self.model.case(Layout(), self.memory).has_exact_pipelines()
