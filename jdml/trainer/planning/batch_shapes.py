"""Plans the step for a batch whose shapes differ from the example's.

What jdml has chosen was proved for the example alone. Another batch keeps it if it holds there too,
and else gets a plan of its own on the same mesh. So it never changes a result or causes a refusal.
"""

import dataclasses
from collections.abc import Callable

from jdml._typing import PyTree
from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.step_plan import MemoryPolicy, StepPlan
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.wording import format_bytes
from jdml.sharding.divisibility import count_shards
from jdml.sharding.samples import num_elements, split_batch_shapes
from jdml.train.step.assembly import get_batch_axes
from jdml.train.step.loss.worker_loss import InexactMicroBatchesError
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.options import TrainerOptions
from jdml.trainer.plan_messages import describe_memory, format_shapes
from jdml.trainer.planning.costs import TaskCosts
from jdml.trainer.planning.memory_plan import build_within_budget, keep_if_exact
from jdml.trainer.planning.mesh import plan_to_layout
from jdml.trainer.task.task import Task


def supports_batch_size(planned: BuiltStep, batch_size: int) -> bool:
    """Whether the user's own choices allow a global batch with this number of rows."""
    task, pipeline = planned.task, planned.plan.stages.value
    if task.has_custom_pipeline:  # it has its own micro-batches
        return False
    count = task.accumulate
    if pipeline is not None:
        # An interleaved schedule takes only some numbers of micro-batches.
        takes_any_number = pipeline.is_exact and pipeline.schedule.chunks == 1
        if task.options.micro_batches is not None or not takes_any_number:
            count *= pipeline.micro_batches
    if batch_size % (_num_shards(planned) * count) == 0:
        return True
    # One program takes any batch. Every device then computes all of it, so it needs a plan.
    is_planned = task.auto_shards_activations and task.options.limits_memory
    return count == 1 and not task.loss_per_worker and is_planned


def plan_step_for_shapes(
    planned: BuiltStep,
    costs: TaskCosts,
    batch: PyTree,
    budget: MemoryBudget | None,
    log: Callable[[str], None],
) -> BuiltStep:
    """The step for a global batch of these shapes; every process must call it.

    Args:
      chosen: The step for the example.
      costs: The cost model of the example's loss.
      batch: The shapes.
      budget: The bytes that a step may use; None if the memory is not checked.
      say: Shows a line.
    """
    task = planned.task.replace(batch=batch, is_for_example=False)
    plan = _adapt_pipeline(task, planned.plan)
    is_even = task.batch_size % _num_shards(planned) == 0
    may_lack_terms = planned.num_sharing_workers > 1 and not is_even
    # With the example's plan, the example's jitted function traces the new shapes itself. But it
    # keeps the exact gradients of its last trace, which ``explain`` reads.
    is_reused = plan is planned.plan and not may_lack_terms
    same = dataclasses.replace(planned, task=task) if is_reused else build_step(task, plan)
    if budget is None or (task.loss_per_worker and not is_even):  # the step refuses the latter
        return same
    may_keep = is_even or not plan.has_chosen_micro_batches
    if may_keep and _upper_bound_fits(planned, same, budget) and keep_if_exact(same):
        return same

    layout, devices = plan_to_layout(plan), costs.devices
    if not is_even:  # every device has all samples, as if the axes of the samples were missing
        devices = devices[: len(devices) // layout.samples]
        layout = dataclasses.replace(layout, data=1, fsdp=1)

    def search(options: TrainerOptions) -> BuiltStep:
        asked = plan.with_policy(MemoryPolicy(task.accumulate))
        first = build_step(task.replace(options=options), asked)
        own = TaskCosts(costs.task.replace(batch=batch, options=options), devices, options.remat)
        return build_within_budget(first, own, layout, budget, log, must_fit=False)

    try:
        built = search(task.options)
    except InexactMicroBatchesError:  # the cost model has proved them without the recomputation
        built = search(dataclasses.replace(task.options, accumulate=1))
    _report(built, plan, budget, log)
    return built


def _adapt_pipeline(task: Task, plan: StepPlan) -> StepPlan:
    """The plan whose pipeline has micro-batches for this batch, if their number is jdml's."""
    pipeline = plan.stages.value
    is_given = task.options.micro_batches is not None
    if pipeline is None or is_given or task.batch_size % task.accumulate:
        return plan
    part = split_batch_shapes(task.batch, task.sample_dims, task.accumulate)
    if (other := pipeline.for_batch(task.params, task.model_state, part)) is pipeline:
        return plan
    return dataclasses.replace(plan, stages=dataclasses.replace(plan.stages, value=other))


def _num_shards(built: BuiltStep) -> int:
    return count_shards(get_batch_axes(built.mesh), built.mesh)


def _upper_bound_fits(planned: BuiltStep, other: BuiltStep, budget: MemoryBudget) -> bool:
    """Whether a bound shows that the example's policy leaves enough memory for another batch."""
    memory, shards = planned.plan.memory, _num_shards(planned)
    assert memory is not None

    def sizes(built: BuiltStep) -> tuple[float, float, float]:
        """A device's rows, those in a micro-batch of a pipeline, and the elements of a row."""
        rows, pipeline = built.task.batch_size, built.plan.stages.value
        own = rows if rows % shards else rows / shards
        at_once = own / pipeline.micro_batches if pipeline else own
        return own, at_once, num_elements(built.task.batch) / rows

    rows, at_once, length = (
        max(x / y, 1) for x, y in zip(sizes(other), sizes(planned), strict=True)
    )
    growth = max(rows, at_once) * length
    if growth == 1:
        return True
    # No known array grows faster than attention's scores do, with the square of a length.
    return memory.size * growth**2 <= budget.usable and not memory.unknown


def _report(
    built: BuiltStep, before: StepPlan, budget: MemoryBudget, log: Callable[[str], None]
) -> None:
    plan, about = built.plan, f"a batch of another shape ({format_shapes(built.task.batch)})"
    assert plan.memory is not None
    if plan.memory.size > budget.limit:
        warn_once_per_job(
            f"Trainer: {about} needs about {format_bytes(plan.memory.size)} on a device, which may "
            f"use {format_bytes(budget.limit)}. Give the largest batch as the example."
        )
    elif plan.policy != before.policy:
        log(f"{about} has a plan of its own: {'; '.join(describe_memory(plan))}")
