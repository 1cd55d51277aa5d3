"""Chooses a step's memory policy: its micro-batches, rematerialization and chunking.

This module connects a task to the generic search in ``jdml.compiler.costs.search.memory``. If the
estimated memory is far below the budget, the estimate is trusted. Otherwise candidate steps are
compiled and measured. The search aims for ``budget.usable``, and fails only above ``budget.limit``.
A policy's ``pieces`` is the number of *chunks* in which huge arrays, such as logits, are computed.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

import jax

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget, count_other_array_bytes
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.memory import MeasuredMemory
from jdml.compiler.costs.search.memory import (
    MemoryResult,
    MemorySearchOptions,
    guess_first_policy,
    search_memory,
)
from jdml.compiler.costs.traced.tradeoffs import do_chunks_pay
from jdml.compiler.costs.traced.unknown_memory import find_unknown_operation
from jdml.compiler.gradient_passes.frozen import filter_trainable
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.baseline import Baseline
from jdml.compiler.planning.chunking import FASTEST_CHUNK_COUNT
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.memory_errors import make_step_too_large_error
from jdml.compiler.planning.meter import StepMeter
from jdml.compiler.step_plan import MemoryPolicy, StepMemory
from jdml.compiler.task import LossTask
from jdml.runtime.wording import format_bytes

REFUTED_SHARE = 0.7
"""An estimate is refuted if the compiled step has less than this share of its activations."""

_NOTABLE_SHARE = 0.1
"""Live arrays that are not the step's are logged if they take at least this share of the budget."""

_NEGLIGIBLE_SHARE = 0.01
"""Such arrays are not counted if they take less than this share of the budget."""

_TRUSTED_SHARE = 1 / 3
"""A step fits without a check if its estimate is at most this share of the usable memory."""

_TRUSTED_SHARE_WITH_USER_REMAT = 1 / 2
"""The threshold that replaces ``_TRUSTED_SHARE`` if the user has set ``remat``."""

_SEARCH_OPTIONS = MemorySearchOptions(safety_factor=1.25, max_guesses=2)
"""A conservative first guess, and at most three compilations per number of micro-batches."""

_GPU_SEARCH_OPTIONS = MemorySearchOptions(
    safety_factor=1.15, risks_first_guess=True, min_recompile_gain=0.05, max_guesses=2
)
"""Less caution for GPUs, whose compiled programs the estimates follow most closely."""

_BASIS_BY_VERDICT: dict[str, Literal["estimate", "compiler", "too large"]] = {
    "trusted": "estimate",
    "too large": "too large",
}


def compute_available_budget(
    options: PlanOptions,
    devices: Sequence[Any],
    step_arrays: PyTree,
    log: Callable[[str], None] | None = None,
) -> MemoryBudget:
    """Returns the budget minus the device memory of arrays other than ``step_arrays``.

    Only ``usable`` shrinks. ``limit`` is unchanged, so no step is rejected because of arrays that
    the program may still free.
    """
    budget = options.budget(devices)
    negligible_bytes = _NEGLIGIBLE_SHARE * budget.usable
    other_bytes = count_other_array_bytes(devices, jax.tree.leaves(step_arrays), negligible_bytes)
    if other_bytes >= _NOTABLE_SHARE * budget.usable and log is not None:
        log(
            f"other arrays of this program take {format_bytes(other_bytes)} of the "
            f"{format_bytes(budget.usable)} of memory on a device; the step gets the rest"
        )
    return budget._replace(usable=max(budget.usable - other_bytes, negligible_bytes))


def find_unestimated_operation(task: LossTask) -> str:
    """Returns the name and source line of an operation without a memory estimate, or ``""``."""
    if not task.checks_memory:  # There is no memory limit, or the user runs a pipeline.
        return ""
    structure: Any = jax.tree.structure(task.params)
    trained_or_none = structure.flatten_up_to(filter_trainable(task.trained))
    is_trained = [param is not None for param in trained_or_none]
    return find_unknown_operation(task.jaxpr, is_trained, task.loss_axes)


class MemoryChoice(NamedTuple):
    """The chosen policy, the step's memory use, and for each huge array how it is chunked."""

    policy: MemoryPolicy
    memory: StepMemory
    chunk_messages: tuple[str, ...]


def choose_memory(
    baseline: Baseline[Any], meter: StepMeter, advice: str, must_fit: bool
) -> MemoryChoice:
    """Chooses a memory policy, from the estimate if that is conclusive, and else by compiling.

    Args:
      advice: Text to append to the error if nothing fits.
      must_fit: Whether to raise if nothing fits, instead of returning the smallest step.

    Raises:
      ValueError: the step does not fit under any policy that the user's options allow.
    """
    task, costs, layout = baseline.step.task, baseline.costs, baseline.layout
    budget = meter.budget
    unestimated_op = find_unestimated_operation(task)
    get_memory_costs = functools.cache(functools.partial(baseline.make_memory_costs, budget.usable))

    # 1. Decide up to which size an estimate is trusted without compiling.
    unchunked = get_memory_costs(1)
    default = unchunked.default()
    # The user has set remat, and the search's default policy adds no micro-batches to theirs.
    is_user_policy = task.options.remat != "auto" and default.accumulate == task.accumulate
    is_untrusted = unestimated_op or costs.activation_scale != 1
    trusted_share = 0 if is_untrusted else _trusted_share(task, is_user_policy)
    trusted_bytes = trusted_share * budget.usable
    exceeds_trusted_size = unchunked.estimate(default).peak_bytes > trusted_bytes
    # If the user has set remat, a measurement could only lead to chunks, or to attention in tiles
    # instead of with stored scores. Skip it if neither is possible.
    skips_measuring = (
        is_user_policy
        and not baseline.stores_scores
        and not is_untrusted
        and exceeds_trusted_size
        and not any(_usable_chunk_counts(costs, layout))
    )
    search_options = dataclasses.replace(
        _get_search_options(baseline),
        trusted_fraction=math.inf if skips_measuring else trusted_share,
        measures_trusted_default=not task.has_complete_estimate,
    )
    if unestimated_op:
        meter.log(f"only the compiler knows the memory of the {unestimated_op}")

    # 2. Search, and compile the candidates whose estimate is not conclusive.
    tried_micro_batches = set()

    def measure(policy: MemoryPolicy) -> MeasuredMemory:
        tried_micro_batches.add(policy.accumulate)
        return meter.measure_memory(baseline.build(policy))

    # The search gets one cost model per number of chunks, built on demand.
    first_num_chunks = 1
    if exceeds_trusted_size or default.accumulate > task.accumulate:
        first_num_chunks = _choose_chunk_count(costs, layout, budget)
    cost_models = map(get_memory_costs, _order_chunk_counts(first_num_chunks, costs, layout))
    result = search_memory(cost_models, budget, measure, search_options)
    if result.verdict == "too large" and must_fit:
        if (most := max(tried_micro_batches, default=1)) > result.policy.accumulate:
            advice = f". A step with {most} micro-batches was compiled, and does not fit{advice}"
        final_costs = get_memory_costs(result.policy.pieces)
        error = make_step_too_large_error(costs, final_costs, result, budget, advice, most)
        if not is_user_policy:
            error.policy = baseline.build(result.policy).plan.policy
            raise error
        meter.log(str(error))  # A policy that the user chose is reported, but not rejected.
    # A process with a different program may be waiting in the meter's check. Joining that check
    # here reports the mismatch instead of hanging.
    baseline.build(result.policy).check_hosts()
    return summarize_choice(baseline, result, budget, trusted_share)


def guess_policy(baseline: Baseline[Any], budget: MemoryBudget) -> MemoryPolicy:
    """Returns the fastest policy that should fit, by the estimates alone."""
    num_chunks = _choose_chunk_count(baseline.costs, baseline.layout, budget)
    memory_costs = baseline.make_memory_costs(budget.usable, num_chunks)
    # The estimates have been corrected by a measurement, so they are as accurate as those for GPUs.
    policy = guess_first_policy(memory_costs, budget, _GPU_SEARCH_OPTIONS)
    return policy._replace(stores_scores=baseline.stores_scores)


def summarize_choice(
    baseline: Baseline[Any],
    result: MemoryResult[MemoryPolicy],
    budget: MemoryBudget,
    trusted_share: float = 0,
) -> MemoryChoice:
    """Adds the step's size, and the smallest budget for which a restart may reuse its plan."""
    policy = result.policy
    memory_costs = baseline.make_memory_costs(budget.usable, policy.pieces)
    step_bytes = result.peak_bytes
    if not math.isfinite(step_bytes):  # The compiler rejected the step without giving a size.
        step_bytes = memory_costs.estimate(policy).peak_bytes
    min_budget_bytes = step_bytes
    if result.verdict == "trusted":
        # An estimate stays valid only for budgets of which it is at most the trusted share.
        min_budget_bytes = step_bytes / trusted_share
    # A step may exceed the current budget. Reuse it anyway, as a new search would find no better.
    min_budget_bytes = min(min_budget_bytes, budget.usable)
    memory = StepMemory(
        size=float(step_bytes),
        basis=_BASIS_BY_VERDICT.get(result.verdict, "compiler"),
        least_budget=float(min_budget_bytes),
        num_blocks=memory_costs.get_run().blocks.num_blocks,
        unknown=find_unestimated_operation(baseline.step.task),
    )
    return MemoryChoice(policy, memory, baseline.costs.chunk_choices.describe(policy.pieces))


def _get_search_options(baseline: Baseline[Any]) -> MemorySearchOptions:
    is_gpu = baseline.costs.model.base_run.topology.is_gpu
    has_accurate_estimate = is_gpu and not find_unestimated_operation(baseline.step.task)
    options = _GPU_SEARCH_OPTIONS if has_accurate_estimate else _SEARCH_OPTIONS
    if not baseline.has_predicted_times:  # Such a plan is not revised afterwards.
        return options
    return dataclasses.replace(options, refuted_share=REFUTED_SHARE)


def _choose_chunk_count(costs: TaskCosts, layout: Layout, budget: MemoryBudget) -> int:
    """Returns the number of chunks to begin with, which is 1 unless chunks should save time."""
    if costs.task.options.remat == "none":
        return 1
    chunked = costs.chunked_model(FASTEST_CHUNK_COUNT)
    if not do_chunks_pay(costs.model, chunked, layout, budget.usable):
        return 1
    return FASTEST_CHUNK_COUNT if _keeps_exactness(costs, layout, FASTEST_CHUNK_COUNT) else 1


def _order_chunk_counts(first: int, costs: TaskCosts, layout: Layout) -> Iterator[int]:
    """Yields ``first``, and then the chunk counts to fall back on if no step fits."""
    yield first
    # Counts below `first` can help too: only a long loop over chunks keeps its weight gathered.
    yield from (count for count in _usable_chunk_counts(costs, layout) if count != first)
    if first > 1:  # Chunks can rule out micro-batches, which may save more.
        yield 1


def _usable_chunk_counts(costs: TaskCosts, layout: Layout) -> Iterator[int]:
    return (count for count in costs.chunk_counts() if _keeps_exactness(costs, layout, count))


def _keeps_exactness(costs: TaskCosts, layout: Layout, num_chunks: int) -> bool:
    """Checks that chunks do not change whether the given micro-batches match the unsplit batch."""
    num_micro_batches = costs.task.accumulate * layout.micro_batches
    # Chunks along the batch dimension may straddle micro-batches, and make an exact split inexact.
    # A split that is inexact in both forms passes, because the user has asked for it.
    is_exact_in_chunks = costs.chunked_model(num_chunks).is_exact(layout, num_micro_batches)
    is_exact_unchunked = costs.model.is_exact(layout, num_micro_batches)
    return is_exact_in_chunks == is_exact_unchunked


def _trusted_share(task: LossTask, is_user_policy: bool) -> float:
    """Returns the fraction of the budget up to which an estimate needs no measurement."""
    if is_user_policy:
        return _TRUSTED_SHARE_WITH_USER_REMAT
    if task.options.privacy is not None:  # The estimate omits DP-SGD's per-example gradients.
        return 0
    return _TRUSTED_SHARE
