"""Builds a step that fits in device memory on a given mesh, by the first estimates.

The search in :mod:`.memory` chooses the memory policy (micro-batches, remat, chunking). This module
adds the explanations to the plan of the chosen step. Where attention would loop over slow *tiles*,
it first tries *unfused* attention, if the scores are expected to fit.
"""

import dataclasses
import functools

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.planning import attention
from jdml.compiler.planning.baseline import Baseline
from jdml.compiler.planning.memory import MemoryChoice, choose_memory
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.meter import StepMeter
from jdml.compiler.planning.planned_step import PlannedStep, PlannedStepT
from jdml.compiler.planning.stored_scores import has_room_for_scores
from jdml.runtime.wording import format_bytes


def search_on_mesh(
    baseline: Baseline[PlannedStepT], meter: StepMeter, must_fit: bool
) -> PlannedStepT:
    """Returns a fast step that fits, after a few compilations at most.

    If none fits, it raises ``StepTooLargeError``; without ``must_fit``, or if the user has fixed
    the policy, it returns the smallest step.
    """
    budget = meter.budget
    unfused = baseline.unfused
    if unfused is None:  # There is only one form of attention to consider.
        return _search(baseline, meter, must_fit)

    search_unfused = functools.cache(lambda: _search(unfused, meter, must_fit=False))
    if has_room_for_scores(baseline, budget):
        if _fits(search_unfused(), budget.usable):
            return search_unfused()
        meter.log("the scores of unfused attention do not fit; trying tiles")
    try:
        return _search(baseline, meter, must_fit)
    except StepTooLargeError:
        # For a short sequence, a float32 tile can be larger than all 16-bit scores of a layer.
        # As the last resort, unfused attention may now use the safety margin up to `budget.limit`.
        if _fits(search_unfused(), budget.limit):
            return search_unfused()
        raise


def _fits(built: PlannedStep, max_bytes: float) -> bool:
    memory = built.plan.memory
    if memory is None or memory.basis == "too large":  # The search has found no policy that fits.
        return False
    return memory.size <= max_bytes


def _search(baseline: Baseline[PlannedStepT], meter: StepMeter, must_fit: bool) -> PlannedStepT:
    """Chooses micro-batches, remat and chunks (``pieces``) for the baseline's form of attention."""
    advice = attention.memory_advice(baseline.step.plan.attention.value)
    choice = choose_memory(baseline, meter, advice, must_fit)
    return build_chosen_step(baseline, choice, meter.budget)


def build_chosen_step(
    baseline: Baseline[PlannedStepT], choice: MemoryChoice, budget: MemoryBudget
) -> PlannedStepT:
    """Returns the step for the chosen policy, with its size and its messages in the plan."""
    built = baseline.build(choice.policy)
    plan = built.plan
    return built.with_explanations(
        memory=choice.memory,
        remat=dataclasses.replace(plan.remat, reason=_describe_memory_use(choice, budget)),
        pieces=dataclasses.replace(plan.pieces, effects=choice.chunk_messages),
        accumulate=dataclasses.replace(plan.accumulate, effects=_describe_accumulation(built)),
    )


def _describe_memory_use(choice: MemoryChoice, budget: MemoryBudget) -> str:
    size = format_bytes(choice.memory.size)
    if choice.memory.basis != "compiler":  # The size may be only an estimate or a lower bound.
        size = f"about {size}"
    return f"a step needs {size} of the {format_bytes(budget.usable)} of memory on a device"


def _describe_accumulation(built: PlannedStep) -> tuple[str, ...]:
    """Describes the step's gradient accumulation, if any, and whether it is exact."""
    num_micro_batches = built.plan.accumulate.value
    if num_micro_batches == 1:
        return ()
    built.lower()  # This creates the report. The step reuses the trace.
    report = built.get_split_report()
    line = f"the gradients of {num_micro_batches} micro-batches are"
    if report is None:
        return (f"{line} accumulated",)
    if not report.is_exact:
        return (f"{line} averaged, which is not the whole batch's result: {report.reason}",)
    scope = "each worker's whole part" if built.task.loss_per_worker else "the whole batch"
    line += f" accumulated, with the result of {scope}"
    if report.passes > 1:
        line += f"; a second forward pass is needed, because {report.reason}"
    return (line,)
