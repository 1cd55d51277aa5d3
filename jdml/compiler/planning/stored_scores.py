"""Predicts whether a step has room to store attention's score matrix, instead of using tiles.

Without a fast kernel, fused attention is a loop over *tiles* of the scores. That saves memory, but
is often slower than *unfused* attention, which stores them. Such tiles pay only if the scores do
not fit, or need recomputation or micro-batches that slow the whole step down. This module decides
from the cost models alone, so that the memory search usually compiles only one of the two forms.
"""

import itertools
from typing import Any

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.costs import TIME_TOLERANCE, TracedCostModel
from jdml.compiler.planning.baseline import Baseline
from jdml.compiler.step_plan import MemoryPolicy

_OPTIMISTIC_SHARE = 0.55
"""The share of the estimate, without the state, that remains if XLA stores the scores only once."""

_AMPLE_BYTES = 1e15
"""A budget at which no step needs to save memory."""


def has_room_for_scores(baseline: Baseline[Any], budget: MemoryBudget) -> bool:
    """Predicts whether the unfused loss fits as it is, or slows down no more than the tiled one."""
    unfused = baseline.unfused
    if unfused is None:
        return False
    layout, tiled = baseline.layout, baseline.costs
    memory = unfused.make_memory_costs(budget.usable)
    without_savings = MemoryPolicy(baseline.step.task.accumulate, memory.remat_levels[0])
    estimate = memory.estimate(without_savings)
    optimistic_bytes = estimate.fixed_bytes + _OPTIMISTIC_SHARE * estimate.variable_bytes
    if optimistic_bytes <= budget.usable:
        return True
    if memory.get_run().refusal(layout):  # The cost model predicts no times for this mesh.
        return False
    # Compare the two forms at the fewest chunks with which the tiled one fits.
    for num_chunks in itertools.chain([1], tiled.chunk_counts()):
        tiled_slowdown = _predict_slowdown(tiled.chunked_model(num_chunks), layout, budget)
        if tiled_slowdown is not None:
            slowdown = _predict_slowdown(unfused.costs.chunked_model(num_chunks), layout, budget)
            return slowdown is not None and slowdown <= TIME_TOLERANCE * tiled_slowdown
    return False


def _predict_slowdown(model: TracedCostModel, layout: Layout, budget: MemoryBudget) -> float | None:
    """Returns the factor by which fitting the budget slows the step, or None if it cannot fit."""
    best = model.find_best_accumulation(layout, budget.usable)
    if best is None:
        return None
    return best.prediction.seconds / model.get_run(layout, _AMPLE_BYTES).predict(layout).seconds
