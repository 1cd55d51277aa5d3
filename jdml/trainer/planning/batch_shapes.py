"""Plans the step for a batch whose shapes differ from the example batch, such as a short last one.

The automatic choices (micro-batches, remat, chunking) were validated only for the example batch
that the Trainer was created with. A new shape reuses them if they still fit and are exact, and
otherwise gets its own plan on the same mesh. An automatic choice therefore never changes a result
or causes a batch to be rejected.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.drivers.gradient_stage import round_up_to_divisor
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.loop.baseline import make_baseline
from jdml.compiler.planning.loop.candidates import Measurements
from jdml.compiler.planning.loop.measure import Compilable
from jdml.compiler.planning.loop.propose import choose
from jdml.compiler.planning.loop.run import Choice, Remembered, find_fastest_step
from jdml.compiler.planning.loop.single import SingleStepSpace, needs_trial
from jdml.compiler.planning.loop.training import TrainingSpace, get_chosen_step
from jdml.compiler.reports.messages import describe_memory
from jdml.compiler.step_plan import Decision, MemoryPolicy, StepPlan
from jdml.runtime.wording import format_bytes
from jdml.sharding.batches.samples import split_batch_shapes
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.plan_messages import format_shapes
from jdml.trainer.task.task import Task


def count_repeats(planned: BuiltStep, batch_size: int) -> int:
    """Returns how many copies of a global batch of this size the step needs for equal parts."""
    task, pipeline = planned.task, planned.plan.stages.value
    num_micro_batches = task.accumulate
    if task.has_custom_pipeline:
        num_micro_batches *= _count_custom_micro_batches(planned)
    elif pipeline is not None and not _is_adaptable(task, planned.plan):
        num_micro_batches *= pipeline.micro_batches
    elif _is_adaptable(task, planned.plan):
        num_micro_batches = 1
    # A global loss also accepts a batch that cannot be sharded evenly, by replicating it.
    if num_micro_batches == 1 and not (task.loss_per_worker or task.has_custom_pipeline):
        return 1
    multiple = _num_shards(planned) * num_micro_batches
    return multiple // math.gcd(multiple, batch_size)


def _is_adaptable(task: Task, plan: StepPlan) -> bool:
    """Checks whether any number of micro-batches gives the same result."""
    if (pipeline := plan.stages.value) is not None:
        # An interleaved schedule takes only some numbers of micro-batches.
        return pipeline.is_exact and pipeline.schedule.chunks == 1
    return not task.options.loss_per_part


def _count_custom_micro_batches(planned: BuiltStep) -> int:
    """Returns the number of micro-batches of the user's pipeline, or a multiple of it."""
    task = planned.task
    if task.custom_pipeline is not None:
        return task.custom_pipeline.micro_batches
    # The loss calls it, so its number is only known to divide the example batch.
    most = max(task.batch_size // (_num_shards(planned) * task.accumulate), 1)
    for count in range(1, most):
        if most % count == 0:
            batch = split_batch_shapes(task.batch, task.sample_dims, most // count)
            with contextlib.suppress(ValueError, TypeError):
                task.replace(batch=batch).jaxpr  # noqa: B018 (It raises for too few examples.)
                return count
    return most


def plan_step_for_shapes(
    planned: BuiltStep,
    costs: TaskCosts,
    batch: PyTree,
    budget: MemoryBudget | None,
    log: Callable[[str], None],
) -> BuiltStep:
    """Returns the step for a global batch of these shapes. Every process must call this.

    It first compiles the existing memory policy (micro-batches, remat and chunking). If that does
    not fit or would change the result, it searches for a new policy.

    Args:
      planned: The step for the example batch.
      costs: The cost models for the example batch.
      batch: The new shapes.
      budget: The memory per device; None if memory is not checked.
      log: Logs a message.
    """
    task = planned.task.replace(batch=batch, is_for_example=False)
    task, plan = _release_micro_batches(task, planned)
    plan = _adapt_pipeline(task, plan)
    is_even = task.batch_size % _num_shards(planned) == 0
    is_uneven_across_workers = planned.num_sharing_workers > 1 and not is_even
    # If the plan is unchanged, the existing jitted function can retrace for the new shapes. The
    # exception is a batch that the workers cannot split evenly: its trace may sum other gradients
    # exactly, and would overwrite the list of such gradients that ``explain`` reports.
    is_reused = plan is planned.plan and not is_uneven_across_workers
    same_policy = dataclasses.replace(planned, task=task) if is_reused else build_step(task, plan)
    # With per-worker losses, the step itself rejects an uneven batch.
    if task.loss_per_worker and not is_even:
        return same_policy
    reason = planned.plan.is_optimized.reason
    if budget is None:
        is_tried = needs_trial(task.options, planned.mesh)
        return compile_with_fallback(same_policy, reason)[0] if is_tried else same_policy

    new_costs = TaskCosts(costs.task.replace(batch=batch), costs.devices, task.options.remat)
    subject = f"a batch of another shape ({format_shapes(batch)})"
    space = _OtherShapeSpace(make_baseline(same_policy, new_costs), budget)
    remembered = None
    if is_even or not plan.has_chosen_micro_batches:
        remembered = Remembered("", plan.policy, max(budget.usable, _get_size(planned)))
    built = get_chosen_step(find_fastest_step(space, log, {}, remembered, reason))
    if built.plan.policy != plan.policy:
        log(f"{subject} has a plan of its own: {'; '.join(describe_memory(built.plan))}")
    return built


def compile_with_fallback(step: BuiltStep, fallback_reason: str) -> tuple[BuiltStep, Choice[Any]]:
    """Compiles a step whose memory is not checked; returns it, or one without optimizations."""

    @functools.cache
    def get_step(policy: MemoryPolicy) -> BuiltStep:
        return step if policy == step.plan.policy else step.rebuild(step.plan.with_policy(policy))

    def build(policy: MemoryPolicy) -> Compilable:
        return Compilable(get_step(policy).lower, get_step(policy).xla_options)

    space = SingleStepSpace(build, step.mesh, step.task.options, step.plan.policy)
    choice = find_fastest_step(space, lambda line: None, fallback_reason=fallback_reason)
    return get_step(choice.candidate.policy).with_fallback_reason(choice.fallback_reason), choice


class _OtherShapeSpace(TrainingSpace[BuiltStep]):
    """An automatic choice must not end a run, so a step that is too large only gets a warning."""

    runs_if_too_large = True

    def explain_refusal(self, measurements: Measurements) -> str:
        chosen = choose(self, measurements) or list(measurements)[-1]
        return (
            f"Trainer: a batch of another shape ({format_shapes(self.first.step.task.batch)}) "
            f"{measurements[chosen].describe()} on a device, which may use "
            f"{format_bytes(self.budget.limit)}. Give the largest batch as the example."
        )


def _get_size(planned: BuiltStep) -> float:
    assert planned.plan.memory is not None
    return planned.plan.memory.size


def _release_micro_batches(task: Task, planned: BuiltStep) -> tuple[Task, StepPlan]:
    """Lets jdml choose exact micro-batches if the user's numbers do not divide the task's batch."""
    plan, options, num_shards = planned.plan, task.options, _num_shards(planned)
    num_given = task.accumulate * (options.micro_batches or 1)
    fits = num_given == 1 or task.batch_size % (num_shards * num_given) == 0
    if fits or not _is_adaptable(task, plan):
        return task, plan
    count = 1
    if plan.stages.value is None:  # The micro-batches must not grow.
        needed = math.ceil(task.accumulate * task.batch_size / planned.task.batch_size)
        per_device, remainder = divmod(task.batch_size, num_shards)
        count = round_up_to_divisor(needed, task.batch_size if remainder else per_device)
    options = dataclasses.replace(options, accumulate="auto", micro_batches=None)
    plan = dataclasses.replace(plan, accumulate=Decision(count, "jdml"))
    return task.replace(options=options), plan


def _adapt_pipeline(task: Task, plan: StepPlan) -> StepPlan:
    """Adapts the pipeline's micro-batches to the task's batch, unless the user has set them."""
    pipeline = plan.stages.value
    is_given = task.options.micro_batches is not None
    if pipeline is None or is_given or task.batch_size % task.accumulate:
        return plan
    micro_batch = split_batch_shapes(task.batch, task.sample_dims, task.accumulate)
    if (adapted := pipeline.for_batch(task.params, task.model_state, micro_batch)) is pipeline:
        return plan
    return dataclasses.replace(plan, stages=dataclasses.replace(plan.stages, value=adapted))


def _num_shards(built: BuiltStep) -> int:
    return count_shards(get_batch_axes(built.mesh), built.mesh)
