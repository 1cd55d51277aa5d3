"""Keeps a step within its memory if a later batch is larger than the example."""

import dataclasses
import warnings
from collections.abc import Callable, Sequence

import jax

from jdml._typing import PyTree
from jdml.plan.device_memory import MemoryBudget
from jdml.plan.layout import Layout
from jdml.plan.memory import gigabytes
from jdml.sharding.samples import num_elements
from jdml.trainer.build.candidate import Candidate
from jdml.trainer.choose.costs import SHARES, Costs
from jdml.trainer.choose.remat import RematSearch, planned_layout
from jdml.trainer.choose.remat_levels import NOTHING


@dataclasses.dataclass(frozen=True)
class LargerBatches:
    """From a batch to its number of micro-batches; the step asks once for each shape.

    Attributes:
      step: The step for the example.
      costs: The formulas for its rewritten loss on the example, without more recomputation.
      size: The bytes that it needs for the example.
      budget: The bytes that it may use.
      say: Shows a line.
      unknown: An operation of the loss whose memory only the compiler knows, or ``""``.
    """

    step: Candidate
    costs: Costs
    size: float
    budget: MemoryBudget
    say: Callable[[str], None]
    unknown: str = ""

    def __call__(self, batch: PyTree) -> int:
        task, usable, own = self.costs.task, self.budget.usable, self.step.task.accumulate
        growth = num_elements(batch) / num_elements(task.batch)
        # No known array grows faster than attention's scores do, with the square of a length.
        if growth <= 1 or (self.size * growth**2 <= usable and not self.unknown):
            return own
        about = f"a batch with {growth:.3g} times the elements of the example"
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), batch)
        costs = Costs(dataclasses.replace(task, batch=shapes), self.costs.devices, "none")
        counts = costs.counts(self._layout)
        counts = [x for x in counts if x >= own] or counts[-1:]
        if own == task.accumulate or not counts:
            counts.insert(0, task.accumulate)
        count, size = self._estimated(costs, counts, self.size / self._estimate(self.costs, own))
        while self.unknown:
            self.say(f"compiling the step for {about}, to see the memory of the {self.unknown}")
            size = self._compiled_size(costs, count)
            more = [x for x in counts if x > count and costs.is_exact(self._layout, x)]
            if size <= usable or not more:
                break
            count, _ = self._estimated(costs, more, size / self._estimate(costs, count))
        if size > self.budget.limit:
            warnings.warn(
                f"Trainer: {about} needs about {gigabytes(size)} on a device, which may "
                f"use {gigabytes(self.budget.limit)}. Give the largest batch as the example.",
                stacklevel=2,
            )
        elif count != own:
            self.say(f"{about} gets {count} micro-batches")
        return count

    @property
    def _layout(self) -> Layout:
        return planned_layout(self.step)

    def _estimated(
        self, costs: Costs, counts: Sequence[int], correction: float
    ) -> tuple[int, float]:
        """The first count whose corrected estimate fits, or else the best one; and its bytes."""
        usable, own, layout = self.budget.usable, self.step.task.accumulate, self._layout
        sizes = {count: correction * self._estimate(costs, count) for count in counts}
        # The step as it is needs no margin, because a measurement has corrected its estimate.
        fitting = [x for x in counts if sizes[x] <= usable * (1 if x == own else SHARES[0])]
        ranked = (*fitting, *sorted(counts, key=sizes.__getitem__))
        count = next((x for x in ranked if x == own or costs.is_exact(layout, x)), counts[0])
        return count, sizes[count]

    def _estimate(self, costs: Costs, count: int) -> float:
        layout = self._layout
        return costs.case(layout, self.budget.usable, count).estimate(layout).memory.total

    def _compiled_size(self, costs: Costs, count: int) -> float:
        task = dataclasses.replace(self.step.task, batch=costs.task.batch)
        step = dataclasses.replace(self.step, task=task.with_options(accumulate=count))
        case = costs.case(self._layout, self.budget.usable, count)
        with jax.core.eval_context():  # the step asks while it is traced
            return RematSearch(step, case, self.budget, "none").peak(NOTHING)
