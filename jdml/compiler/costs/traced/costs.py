"""Predicts the cost of a traced loss on a layout, and picks the best number of micro-batches.

``mesh_costs`` and ``memory_costs`` adapt this model to the mesh search and the planner's loop, so
one set of formulas trades off sharding, gradient accumulation and rematerialization.

Micro-batches are chosen only if the split is *exact*, meaning that it reproduces the result of the
unsplit batch. If a loss mixes examples, exactness can cost extra forward ``passes``, and buffers
for the whole batch that no split shrinks (``fixed_bytes``). A ``CutReport`` records these costs,
and takes an additional trace to compute. A *count* is a number of micro-batches, and a *split*
is the ``CutReport`` of dividing the batch into them.
"""

import copy
import dataclasses
import functools
import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from jdml.compiler.costs.factors import MEMORY_WITH_HEADROOM, TIME_TOLERANCE
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.roofline import Prediction
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.gradient_passes.accumulation.planner import AccumulationPlanner
from jdml.compiler.gradient_passes.accumulation.split import LARGE_FIXED_BYTES, CutReport
from jdml.sharding.batches.samples import batch_size_gcd, split_batch_shapes
from jdml.sharding.mesh import WORKERS

_MIN_COUNT_RATIO = 1.4
"""The minimum ratio between consecutive micro-batch counts that are tried."""

_IDEAL_SPLIT = CutReport(is_exact=True)
"""The cheapest possible split: exact, with one forward pass and no full-batch buffers."""


class PredictedAccumulation(NamedTuple):
    """A number of micro-batches, and the prediction for it.

    ``remat_fraction`` is the fraction of the layers that must be recomputed if the others keep all
    their residuals. The prediction is for the policy ``"dots"`` or ``"attention"`` instead, if
    that is faster.
    """

    num_micro_batches: int
    prediction: Prediction
    remat_fraction: float


class TracedCostModel:
    """A cost model of one loss for any layout, memory budget and number of micro-batches.

    Args:
      base_run: The run with the user's number of micro-batches. Its chips' memory is ignored.
      loss_per_worker: Whether each worker on ``data`` computes the loss on its local batch.
      may_accumulate: Whether more micro-batches may be chosen, provided that the split is exact.
      optimizer_bytes: Returns the device bytes of one worker's optimizer state for a layout.
    """

    def __init__(
        self,
        base_run: TracedRun,
        loss_per_worker: bool,
        may_accumulate: bool,
        optimizer_bytes: Callable[[Layout], float],
    ) -> None:
        self.base_run, self.may_accumulate = base_run, may_accumulate
        self._loss_per_worker, self._optimizer_bytes = loss_per_worker, optimizer_bytes
        self._cheap_count_by_workers: dict[int, int] = {}
        self._split_planner = functools.cache(self._make_split_planner)
        self._split_report = functools.cache(self._analyze_split)
        self._change_run = functools.cache(dataclasses.replace)
        self._get_changed_run = functools.cache(functools.partial(dataclasses.replace, base_run))

    def with_activation_scale(self, scale: float) -> TracedCostModel:
        """Returns the model with this factor on the activations. It shares the traced splits."""
        model = copy.copy(self)
        model.base_run = dataclasses.replace(self.base_run, activation_scale=scale)
        replace_fields = functools.partial(dataclasses.replace, model.base_run)
        model._get_changed_run = functools.cache(replace_fields)
        return model

    @property
    def knows_speed(self) -> bool:
        """Whether predicted times are meaningful. The speeds of CPUs are unknown."""
        return not self.base_run.topology.is_cpu

    def get_run(self, layout: Layout, usable_bytes: float, count: int | None = None) -> TracedRun:
        """Returns the run for this memory per chip, with ``count`` micro-batches if given."""
        count = count or self.base_run.accumulate
        # A layout may leave too few examples to split. The run's `refusal` then says so.
        is_added = count != self.base_run.accumulate and self._list_candidate_counts(layout)
        split = self._get_typical_split(layout) if is_added else _IDEAL_SPLIT
        return self._get_run_for_split(split, layout, usable_bytes, count)

    def find_best_accumulation(
        self, layout: Layout, usable_bytes: float, keeps_headroom: bool = True
    ) -> PredictedAccumulation | None:
        """Returns the fastest micro-batch count that fits, or None.

        With ``keeps_headroom``, counts that leave some of the memory free are preferred.
        """
        ideal = self.find_ideal_accumulation(layout, usable_bytes, keeps_headroom)
        if ideal is None or ideal.num_micro_batches == self.base_run.accumulate:
            return ideal
        split = self._get_typical_split(layout, ideal.num_micro_batches)
        return self._find_best_for_split(split, layout, usable_bytes, keeps_headroom)

    def find_ideal_accumulation(
        self, layout: Layout, usable_bytes: float, keeps_headroom: bool = True
    ) -> PredictedAccumulation | None:
        """Bounds :meth:`find_best_accumulation` without tracing, as if exactness cost nothing."""
        return self._find_best_for_split(_IDEAL_SPLIT, layout, usable_bytes, keeps_headroom)

    def list_finer_pipelines(self, layout: Layout) -> list[Layout]:
        """Returns the layout's pipeline with well-spaced larger numbers of micro-batches."""
        run = self.base_run
        num_splits = layout.num_batch_shards * run.accumulate
        local_batch = batch_size_gcd(run.batch, run.sample_dims) // num_splits
        counts = _list_spaced_divisors(local_batch, above=layout.micro_batches)
        return [dataclasses.replace(layout, micro_batches=count) for count in counts]

    def fit_pipeline(self, layout: Layout, usable_bytes: float) -> Layout:
        """Returns the pipeline with more micro-batches, if it fits only that way.

        More of them shrink the activations and the bubble, but FSDP gathers the weights for each.
        Of the counts that are about equally fast the smallest wins, if possible with headroom.
        """
        if self.get_run(layout, usable_bytes).predict(layout).fits:
            return layout
        for fraction in (MEMORY_WITH_HEADROOM, 1.0):
            run = self.get_run(layout, fraction * usable_bytes)
            predictions = map(run.predict, self.list_finer_pipelines(layout))
            best = None
            for candidate in (prediction for prediction in predictions if prediction.fits):
                if best is not None and best.seconds <= TIME_TOLERANCE * candidate.seconds:
                    break
                best = candidate
            if best is not None:
                return best.layout
        return layout

    def list_micro_batch_counts(self, layout: Layout) -> list[int]:
        """Returns the numbers of micro-batches above 1 that may be chosen, ascending."""
        is_exact = self.explain_inexact_split(layout) is None
        return self._list_candidate_counts(layout) if is_exact else []

    def explain_inexact_split(self, layout: Layout) -> str | None:
        """Returns the reason why micro-batches would change the result.

        Returns None if the split is exact, or if micro-batches are ruled out for another reason.
        """
        if not self._list_candidate_counts(layout):
            return None
        split = self._get_typical_split(layout)
        return None if split.is_exact else split.reason

    def is_exact(self, layout: Layout, count: int) -> bool:
        """Checks whether ``count`` micro-batches reproduce the result of the unsplit batch.

        This can depend on the count, because a loss may operate on groups of examples.
        """
        num_workers = self._num_workers(layout)
        # Merging micro-batches keeps a cheap split exact, so a divisor needs no analysis.
        cheap_count = self._cheap_count_by_workers.get(num_workers)
        if cheap_count and cheap_count % count == 0:
            return True
        return self._split_report(num_workers, count).is_exact

    def _find_best_for_split(
        self,
        split: CutReport,
        layout: Layout,
        usable_bytes: float,
        keeps_headroom: bool,
    ) -> PredictedAccumulation | None:
        """Returns the best count given the costs in ``split``, or None.

        The candidates are the user's count, if it fits, and the counts that fit with headroom. Only
        if there are none is all of ``usable_bytes`` used. Among about equally fast candidates, the
        user's count wins, and otherwise the one that recomputes least.
        """
        base = self.predict(self.get_run(layout, usable_bytes), layout)
        fitting = [base] if base.prediction.fits else []
        # Only predicted times can show that micro-batches are cheaper than rematerialization.
        if fitting and not (self.knows_speed and self._could_recompute_less(base)):
            return base
        for fraction in (MEMORY_WITH_HEADROOM, 1.0) if keeps_headroom else (1.0,):
            fitting += self._fitting_counts(split, layout, fraction * usable_bytes)
            if fitting:
                max_seconds = TIME_TOLERANCE * min(x.prediction.seconds for x in fitting)
                fast = [x for x in fitting if x.prediction.seconds <= max_seconds]
                return min(fast, key=lambda x: (x is not base, x.remat_fraction))
        return None

    def _fitting_counts(
        self, split: CutReport, layout: Layout, usable_bytes: float
    ) -> Iterator[PredictedAccumulation]:
        """Yields the counts that fit, until more micro-batches can no longer reduce remat."""
        # Micro-batches cannot shrink the state, and their accumulator doubles the gradients.
        state = self.get_run(layout, usable_bytes).lower_bound(layout).memory
        min_bytes = state.parameters + 2 * state.gradients + state.optimiser
        if not split.is_exact or min_bytes > usable_bytes:
            return
        for count in self._list_candidate_counts(layout):
            run = self._get_run_for_split(split, layout, usable_bytes, count)
            candidate = self.predict(run, layout)
            if candidate.prediction.fits:
                yield candidate
                if not self._could_recompute_less(candidate):
                    return

    def predict(self, run: TracedRun, layout: Layout) -> PredictedAccumulation:
        """Predicts a run with its own remat policy, or with a faster one that also fits."""
        as_given = run.predict(layout)
        best = PredictedAccumulation(run.accumulate, as_given, remat_fraction=as_given.recomputed)
        if not (self.knows_speed and as_given.fits and self._could_recompute_less(best)):
            return best
        alternatives = [self._change_run(run, remat="dots")]
        if run.blocks.attention_flops:
            alternatives.append(self._change_run(run, remat_policy="attention"))
        for alternative in alternatives:
            prediction = alternative.predict(layout)
            if prediction.fits and prediction.seconds < best.prediction.seconds:
                best = best._replace(prediction=prediction)
        return best

    def _could_recompute_less(self, accumulation: PredictedAccumulation) -> bool:
        return self.base_run.remat == "auto" and accumulation.remat_fraction > 0

    def _list_candidate_counts(self, layout: Layout) -> list[int]:
        """Returns well-spaced divisors above 1 of the per-device batch size.

        Pipelines get none, because they already split the batch into micro-batches.
        """
        batch_size = batch_size_gcd(self.base_run.batch, self.base_run.sample_dims)
        if not self.may_accumulate or layout.stage > 1:
            return []
        if batch_size % layout.num_batch_shards:  # Each micro-batch is padded.
            return [] if self._loss_per_worker else _list_spaced_divisors(batch_size, above=1)
        return _list_spaced_divisors(batch_size // layout.num_batch_shards, above=1)

    def _num_workers(self, layout: Layout) -> int:
        return layout.data if self._loss_per_worker else 1

    def _get_typical_split(self, layout: Layout, likely_count: int | None = None) -> CutReport:
        """Returns one report to use for all counts, since a split's costs barely depend on them.

        To save a trace, it is that of the first ``likely_count`` with an exact and cheap split, as
        :meth:`is_exact` probably needs it anyway. Otherwise it is that of the smallest count.
        """
        num_workers = self._num_workers(layout)
        cheap_counts = self._cheap_count_by_workers
        if likely_count and num_workers not in cheap_counts:
            report = self._split_report(num_workers, likely_count)
            whole_batch_bytes = report.fixed_bytes
            is_cheap = report.passes == 1 and whole_batch_bytes <= LARGE_FIXED_BYTES
            # Otherwise fewer micro-batches may keep groups of examples together, and so cost less.
            if report.is_exact and is_cheap:
                cheap_counts[num_workers] = likely_count
        min_count = self._list_candidate_counts(layout)[0]
        return self._split_report(num_workers, cheap_counts.get(num_workers, min_count))

    def _analyze_split(self, num_workers: int, count: int) -> CutReport:
        return self._split_planner(num_workers).report(count)

    def _make_split_planner(self, num_workers: int) -> AccumulationPlanner:
        run = self.base_run
        batch = split_batch_shapes(run.batch, run.sample_dims, num_workers)
        arguments = run.loss_fn, run.params, run.model_state, batch, run.sample_dims
        worker_axes = [WORKERS] if self._loss_per_worker else []
        return AccumulationPlanner(*arguments, worker_axes, run.frozen)

    def _get_run_for_split(
        self, split: CutReport, layout: Layout, usable_bytes: float, count: int
    ) -> TracedRun:
        return self._get_changed_run(
            topology=self.base_run.topology.with_memory(usable_bytes),
            accumulate=count,
            optimizer_bytes=self._optimizer_bytes(layout),
            forward_passes=split.passes,
            whole_batch_bytes=split.fixed_bytes * self._num_workers(layout),
        )


def _list_spaced_divisors(number: int, above: int) -> list[int]:
    """Returns ascending divisors, each at least ``_MIN_COUNT_RATIO`` times the one before."""
    small = [count for count in range(1, math.isqrt(number) + 1) if number % count == 0]
    counts = [above]
    for count in sorted({*small, *(number // count for count in small)}):
        if count > above and count >= _MIN_COUNT_RATIO * counts[-1]:
            counts.append(count)
    return counts[1:]
