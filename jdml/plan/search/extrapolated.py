"""The memory search for a program without formulas, such as an evaluation.

Its cost model is one measurement: temporary arrays shrink with the micro-batches and the pieces.
"""

import math
from collections.abc import Callable, Sequence

from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.memory import MeasuredMemory
from jdml.plan.search.memory import (
    ListedPolicies,
    MemoryResult,
    MemorySearchOptions,
    PolicyEstimate,
    search_memory,
)
from jdml.plan.step_plan import MemoryPolicy

_SEARCH_OPTIONS = MemorySearchOptions(min_shrink_factor=1.4, try_in_order=True)

_UNKNOWN_EXCESS = 4
"""A program that the compiler refuses without a figure counts as so many times too large."""


def search_by_extrapolation(
    micro_batch_counts: Sequence[int],
    chunk_counts: Sequence[int],
    budget: MemoryBudget,
    measure: Callable[[MemoryPolicy], MeasuredMemory],
) -> MemoryResult[MemoryPolicy]:
    """The fewest micro-batches that fit; more pieces come only after the most micro-batches.

    Args:
      counts, pieces: The possible numbers of micro-batches and of pieces, ascending.
      budget: The memory of a device.
      measure: Compiles the program with a policy; it should keep its results.
    """

    def measure_or_guess(policy: MemoryPolicy) -> MeasuredMemory:
        memory = measure(policy)
        is_known = math.isfinite(memory.size)
        return memory if is_known else memory._replace(size=_UNKNOWN_EXCESS * budget.usable)

    size, _, fixed = measure_or_guess(MemoryPolicy(micro_batch_counts[0], pieces=chunk_counts[0]))
    if fixed > budget.limit:  # no policy helps
        micro_batch_counts, chunk_counts = micro_batch_counts[:1], chunk_counts[:1]
    elif fixed >= budget.usable:  # no policy keeps the margin free
        budget = budget._replace(usable=budget.limit)

    def estimate(policy: MemoryPolicy) -> PolicyEstimate:
        share = micro_batch_counts[0] * chunk_counts[0] / (policy.accumulate * policy.pieces)
        return PolicyEstimate(fixed + share * (size - fixed), fixed)

    lists = [[MemoryPolicy(count, pieces=chunk_counts[0]) for count in micro_batch_counts]]
    lists += [[MemoryPolicy(micro_batch_counts[-1], pieces=number)] for number in chunk_counts[1:]]
    models = (ListedPolicies(policies, estimate) for policies in lists)
    return search_memory(models, budget, measure_or_guess, _SEARCH_OPTIONS)
