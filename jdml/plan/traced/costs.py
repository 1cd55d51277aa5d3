"""The cost model of a traced loss: its prediction on a layout, with the best micro-batches.

``mesh_costs`` and ``memory_costs`` offer it to the two searches. So one set of formulas weighs
sharding, micro-batches and recomputation against each other.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from jdml.partition.accumulation.split import CutReport
from jdml.plan.layout import Layout
from jdml.plan.roofline import Prediction
from jdml.plan.traced.case import LossCase
from jdml.sharding.samples import batch_size_gcd, split_batch_shapes
from jdml.train.step.assembly import WORKERS
from jdml.train.step.loss.exact_accumulation import plan_accumulation

TIME_TOLERANCE = 1.05
"""Predicted times within this factor count as equal, and the plainer step is taken."""

_MEMORY_FRACTIONS = (0.8, 1.0)
"""Micro-batches fill the first share of the memory if they can, because the estimate is rough."""

_MIN_COUNT_RATIO = 1.4
"""Each number of micro-batches that is tried is at least so many times the one before."""

_IDEAL_SPLIT = CutReport(True)
"""Micro-batches at their best: exact, with one forward pass and nothing of the whole batch."""


class PredictedAccumulation(NamedTuple):
    """A number of micro-batches, and the prediction for it."""

    num_micro_batches: int
    prediction: Prediction


class TracedCostModel:
    """Predicts one loss for any layout, memory and number of micro-batches.

    Args:
      given: The run with the user's own number of micro-batches; its chips' memory is ignored.
      loss_per_worker: Whether each position of ``data`` computes the loss on its own part.
      may_accumulate: Whether more micro-batches may be chosen, if they change no result.
      optimizer_bytes: What one worker's optimizer keeps on its devices, for a layout.
    """

    def __init__(
        self,
        base_case: LossCase,
        loss_per_worker: bool,
        may_accumulate: bool,
        optimizer_bytes: Callable[[Layout], float],
    ) -> None:
        self.base_case, self.may_accumulate = base_case, may_accumulate
        self._loss_per_worker, self._optimizer_bytes = loss_per_worker, optimizer_bytes
        self._split_report = functools.cache(self._analyze_split)
        self._case = functools.cache(self._make_case)

    @property
    def knows_speed(self) -> bool:
        """Whether predicted times mean anything; the speeds of CPUs are not known."""
        return self.base_case.topology.chip.name != "cpu"

    def case(self, layout: Layout, memory: float, count: int | None = None) -> LossCase:
        """The run with this memory on a chip, and ``count`` micro-batches or the given ones."""
        count = count or self.base_case.accumulate
        cut = (
            _IDEAL_SPLIT if count == self.base_case.accumulate else self._get_typical_split(layout)
        )
        return self._case_for_split(cut, layout, memory, count)

    def find_best_accumulation(
        self, layout: Layout, memory: float, above: int = 0
    ) -> PredictedAccumulation | None:
        """The fastest number of micro-batches that fits, and is larger than ``above``."""
        found = self.find_ideal_accumulation(layout, memory, above)
        if found is None or found.num_micro_batches == self.base_case.accumulate:
            return found
        return self._find_best_for_split(self._get_typical_split(layout), layout, memory, above)

    def find_ideal_accumulation(
        self, layout: Layout, memory: float, above: int = 0
    ) -> PredictedAccumulation | None:
        """A bound for :meth:`best`, which spares the trace that shows what micro-batches cost."""
        return self._find_best_for_split(_IDEAL_SPLIT, layout, memory, above)

    def list_micro_batch_counts(self, layout: Layout) -> list[int]:
        """The numbers of micro-batches above 1 that may be chosen, ascending."""
        return (
            []
            if self.explain_inexact_split(layout) is not None
            else self._list_candidate_counts(layout)
        )

    def explain_inexact_split(self, layout: Layout) -> str | None:
        """Why micro-batches would change the result, if nothing else rules them out."""
        if (
            not self._list_candidate_counts(layout)
            or (cut := self._get_typical_split(layout)).is_exact
        ):
            return None
        return cut.reason

    def is_exact(self, layout: Layout, count: int) -> bool:
        """Whether so many give the whole batch's result; a loss may work on groups of samples."""
        return self._split_report(self._num_workers(layout), count).is_exact

    def _find_best_for_split(
        self, split: CutReport, layout: Layout, memory: float, above: int
    ) -> PredictedAccumulation | None:
        given = PredictedAccumulation(
            self.base_case.accumulate, self.case(layout, memory).predict(layout)
        )
        fitting = [given] if given.prediction.fits and given.num_micro_batches > above else []
        # Only predicted times can show that micro-batches are cheaper than recomputation.
        if fitting and not (self.knows_speed and self._could_recompute_less(given)):
            return given
        for share in _MEMORY_FRACTIONS:
            fitting += self._fitting_counts(split, layout, share * memory, above)
            if fitting:
                fastest = min(x.prediction.seconds for x in fitting)
                fast = [x for x in fitting if x.prediction.seconds <= TIME_TOLERANCE * fastest]
                return min(fast, key=lambda x: (x is not given, x.prediction.recomputed))
        return None

    def _fitting_counts(
        self, split: CutReport, layout: Layout, memory: float, above: int
    ) -> Iterator[PredictedAccumulation]:
        """Those that fit, up to the first with which no less could be recomputed."""
        state = self.case(layout, memory).lower_bound(layout).memory
        if not split.is_exact or state.parameters + 2 * state.gradients + state.optimiser > memory:
            return
        for count in (x for x in self._list_candidate_counts(layout) if x > above):
            found = PredictedAccumulation(
                count, self._case_for_split(split, layout, memory, count).predict(layout)
            )
            if found.prediction.fits:
                yield found
                if not self._could_recompute_less(found):
                    return

    def _could_recompute_less(self, accumulation: PredictedAccumulation) -> bool:
        return self.base_case.remat == "auto" and accumulation.prediction.recomputed > 0

    def _list_candidate_counts(self, layout: Layout) -> list[int]:
        """Numbers above 1 that divide a device's rows. A pipeline has its own micro-batches."""
        samples = batch_size_gcd(self.base_case.batch, self.base_case.sample_dims)
        if not self.may_accumulate or layout.stage > 1 or samples % layout.samples:
            return []
        rows, counts = samples // layout.samples, [1]
        for count in range(2, rows + 1):
            if rows % count == 0 and count >= _MIN_COUNT_RATIO * counts[-1]:
                counts.append(count)
        return counts[1:]

    def _num_workers(self, layout: Layout) -> int:
        return layout.data if self._loss_per_worker else 1

    def _get_typical_split(self, layout: Layout) -> CutReport:
        """The cut for the fewest micro-batches; its costs hardly depend on their number."""
        return self._split_report(self._num_workers(layout), self._list_candidate_counts(layout)[0])

    def _analyze_split(self, num_workers: int, count: int) -> CutReport:
        run = self.base_case
        batch = split_batch_shapes(run.batch, run.sample_dims, num_workers)
        arguments = run.loss_fn, run.params, run.model_state, batch, run.sample_dims
        return plan_accumulation(
            *arguments, count, [WORKERS] if self._loss_per_worker else [], run.frozen
        )

    def _case_for_split(
        self, split: CutReport, layout: Layout, memory: float, count: int
    ) -> LossCase:
        whole_batch_bytes = split.fixed_bytes * self._num_workers(layout)
        return self._case(
            memory, count, self._optimizer_bytes(layout), split.passes, whole_batch_bytes
        )

    def _make_case(
        self, memory: float, count: int, optimizer_bytes: float, passes: int, whole_batch_bytes: int
    ) -> LossCase:
        return dataclasses.replace(
            self.base_case,
            topology=self.base_case.topology.with_memory(memory),
            accumulate=count,
            optimizer_bytes=optimizer_bytes,
            forward_passes=passes,
            whole_batch_bytes=whole_batch_bytes,
        )
