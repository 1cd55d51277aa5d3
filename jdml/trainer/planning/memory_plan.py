"""The second part of a plan, for one shape of batch: how its step fits into a device's memory."""

import dataclasses
import functools
from collections.abc import Callable

from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.layout import Layout
from jdml.plan.step_plan import MemoryPolicy, StepPlan
from jdml.runtime.wording import format_bytes
from jdml.train.step.loss.worker_loss import InexactMicroBatchesError
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.planning import attention
from jdml.trainer.planning.costs import TaskCosts
from jdml.trainer.planning.memory import MemoryChoice, choose_memory


def keep_if_exact(built: BuiltStep) -> BuiltStep | None:
    """The step, unless jdml's micro-batches would change the result of its task.

    The proof is the step's own trace, which its first call reuses.
    """
    try:
        if built.plan.has_chosen_micro_batches:
            built.lower()
    except InexactMicroBatchesError:
        return None
    return built


def build_from_saved_plan(baseline: BuiltStep, saved: StepPlan) -> BuiltStep | None:
    """The step of a plan that an earlier start has made, if it holds for this program."""
    if saved.policy == baseline.plan.policy:
        return dataclasses.replace(baseline, plan=saved)
    return keep_if_exact(build_step(baseline.task, saved))


def build_within_budget(
    baseline: BuiltStep,
    costs: TaskCosts,
    layout: Layout,
    budget: MemoryBudget,
    log: Callable[[str], None],
    must_fit: bool,
) -> BuiltStep:
    """The fastest step that fits, and else the smallest. It may compile a few, and reuses one.

    Args:
      first: The step that saves memory only as the user has asked.
      costs: The cost model of its loss.
      layout: Its mesh and pipeline, for the cost model.
      budget: The bytes that a step may use.
      say: Shows a line.
      may_refuse: Whether a step that does not fit raises ``ValueError``.
    """

    @functools.cache
    def build(policy: MemoryPolicy) -> BuiltStep:
        is_first = policy == baseline.plan.policy
        return (
            baseline if is_first else build_step(baseline.task, baseline.plan.with_policy(policy))
        )

    advice = attention.memory_advice(baseline.plan.attention.value)
    choice = choose_memory(baseline, build, costs, layout, budget, log, advice, must_fit)
    built = build(choice.policy)
    plan = built.plan
    return built.with_explanations(
        memory=choice.memory,
        remat=dataclasses.replace(plan.remat, reason=_describe_memory_use(choice, budget)),
        pieces=dataclasses.replace(plan.pieces, effects=choice.chunk_messages),
        accumulate=dataclasses.replace(plan.accumulate, effects=_describe_accumulation(built)),
    )


def _describe_memory_use(choice: MemoryChoice, budget: MemoryBudget) -> str:
    about = "" if choice.memory.basis == "compiler" else "about "
    size, usable = format_bytes(choice.memory.size), format_bytes(budget.usable)
    return f"a step needs {about}{size} of the {usable} on a device"


def _describe_accumulation(built: BuiltStep) -> tuple[str, ...]:
    """What the step's own trace says of its accumulation, if it has any."""
    if (count := built.plan.accumulate.value) == 1:
        return ()
    built.lower()  # the step reuses this trace
    line, cut = f"the gradients of {count} micro-batches are", built.step.cut
    if cut is None:
        return (f"{line} accumulated",)
    if not cut.is_exact:
        return (f"{line} averaged, which is not the whole batch's result: {cut.reason}",)
    whole = "each worker's whole part" if built.task.loss_per_worker else "the whole batch"
    second = f"; a second forward pass is needed, because {cut.reason}" if cut.passes > 1 else ""
    return (f"{line} accumulated, with the result of {whole}{second}",)
