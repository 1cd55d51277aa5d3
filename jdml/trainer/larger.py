"""Keeps a step within its memory if a later batch is larger than the example."""

import dataclasses
import warnings
from collections.abc import Callable

import jax

from jdml._typing import PyTree
from jdml.plan.device_memory import MemoryBudget
from jdml.plan.layout import Layout
from jdml.plan.memory import gigabytes
from jdml.sharding.samples import num_elements
from jdml.trainer.costs import SHARES, Costs


@dataclasses.dataclass(frozen=True)
class LargerBatches:
    """From a batch to its number of micro-batches; the step asks once for each shape.

    Attributes:
      costs: The formulas for the step's rewritten loss on the example, without more recomputation.
      layout, count: The step's mesh and its number of micro-batches.
      size: The bytes that it needs for the example.
      budget: The bytes that it may use.
      say: Shows a line.
    """

    costs: Costs
    layout: Layout
    count: int
    size: float
    budget: MemoryBudget
    say: Callable[[str], None]

    def __call__(self, batch: PyTree) -> int:
        task, layout, usable = self.costs.task, self.layout, self.budget.usable
        growth = num_elements(batch) / num_elements(task.batch)
        # No array grows faster than attention's scores do, with the square of a length.
        if growth <= 1 or self.size * growth**2 <= usable:
            return self.count
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), batch)
        costs = Costs(dataclasses.replace(task, batch=shapes), self.costs.devices, "none")
        correction = self.size / self._estimate(self.costs, self.count)
        counts = costs.counts(layout)
        counts = [x for x in counts if x >= self.count] or counts[-1:]
        if self.count == task.accumulate or not counts:
            counts.insert(0, task.accumulate)
        sizes = {count: correction * self._estimate(costs, count) for count in counts}
        # The step as it is needs no margin, because a measurement has corrected its estimate.
        fitting = [x for x in counts if sizes[x] <= usable * (1 if x == self.count else SHARES[0])]
        ranked = (*fitting, *sorted(counts, key=sizes.__getitem__))
        count = next((x for x in ranked if x == self.count or costs.is_exact(layout, x)), counts[0])
        about = f"a batch with {growth:.3g} times the elements of the example"
        if sizes[count] > self.budget.limit:
            warnings.warn(
                f"Trainer: {about} needs about {gigabytes(sizes[count])} on a device, which may "
                f"use {gigabytes(self.budget.limit)}. Give the largest batch as the example.",
                stacklevel=2,
            )
        elif count != self.count:
            self.say(f"{about} gets {count} micro-batches")
        return count

    def _estimate(self, costs: Costs, count: int) -> float:
        return costs.case(self.layout, self.budget.usable, count).estimate(self.layout).memory.total
