"""Plans the step for a batch whose shapes differ from the example batch, such as a short last one.

The automatic choices (micro-batches, remat, chunking) were validated only for the example batch
that the Trainer was created with. A new shape reuses them if they still fit and are exact, and
otherwise gets its own plan on the same mesh. An automatic choice therefore never changes a result
or causes a batch to be rejected.
"""

import dataclasses
from collections.abc import Callable

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.planning.baseline import Baseline
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.mesh import plan_to_layout
from jdml.compiler.planning.revision import build_within_budget
from jdml.compiler.reports.messages import describe_memory
from jdml.compiler.step_plan import MemoryPolicy, StepPlan
from jdml.frontends.trainer.compilation.step import BuiltStep, build_step, keep_if_exact
from jdml.frontends.trainer.options import TrainerOptions
from jdml.frontends.trainer.plan_messages import format_shapes
from jdml.frontends.trainer.task.task import Task
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.runtime.wording import format_bytes
from jdml.sharding.batches.samples import num_elements, split_batch_shapes
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.train.step.loss.worker_loss import InexactMicroBatchesError


def supports_batch_size(planned: BuiltStep, batch_size: int) -> bool:
    """Checks whether the user's options allow a global batch of this size."""
    task, pipeline = planned.task, planned.plan.stages.value
    if task.has_custom_pipeline:  # A user-defined pipeline has fixed micro-batches.
        return False
    num_micro_batches = task.accumulate
    if pipeline is not None:
        # An interleaved schedule takes only some numbers of micro-batches.
        takes_any_number = pipeline.is_exact and pipeline.schedule.chunks == 1
        if task.options.micro_batches is not None or not takes_any_number:
            num_micro_batches *= pipeline.micro_batches
    if batch_size % (_num_shards(planned) * num_micro_batches) == 0:
        return True
    # A global loss also accepts a batch that cannot be sharded evenly. The batch is then replicated
    # on every device, which requires a new memory plan.
    can_replan = task.auto_shards_activations and task.options.limits_memory
    return num_micro_batches == 1 and not task.loss_per_worker and can_replan


def plan_step_for_shapes(
    planned: BuiltStep,
    costs: TaskCosts,
    batch: PyTree,
    budget: MemoryBudget | None,
    log: Callable[[str], None],
) -> BuiltStep:
    """Returns the step for a global batch of these shapes. Every process must call this.

    It first tries the existing memory policy (micro-batches, remat and chunking). If that may not
    fit or would change the result, it searches for a new policy.

    Args:
      planned: The step for the example batch.
      costs: The cost models for the example batch.
      batch: The new shapes.
      budget: The memory per device; None if memory is not checked.
      log: Logs a message.
    """
    task = planned.task.replace(batch=batch, is_for_example=False)
    plan = _adapt_pipeline(task, planned.plan)
    is_even = task.batch_size % _num_shards(planned) == 0
    is_uneven_across_workers = planned.num_sharing_workers > 1 and not is_even
    # If the plan is unchanged, the existing jitted function can retrace for the new shapes. The
    # exception is a batch that the workers cannot split evenly: its trace may sum other gradients
    # exactly, and would overwrite the list of such gradients that ``explain`` reports.
    is_reused = plan is planned.plan and not is_uneven_across_workers
    same_policy = dataclasses.replace(planned, task=task) if is_reused else build_step(task, plan)
    # With per-worker losses, the step itself rejects an uneven batch.
    if budget is None or (task.loss_per_worker and not is_even):
        return same_policy
    may_keep = is_even or not plan.has_chosen_micro_batches
    if may_keep and _upper_bound_fits(planned, same_policy, budget) and keep_if_exact(same_policy):
        return same_policy

    layout, devices = plan_to_layout(plan), costs.devices
    if not is_even:  # The batch is replicated, so model the mesh without its batch axes.
        devices = devices[: len(devices) // layout.num_batch_shards]
        layout = dataclasses.replace(layout, data=1, fsdp=1, expert=1)

    def search(options: TrainerOptions) -> BuiltStep:
        baseline_plan = plan.with_policy(MemoryPolicy(task.accumulate))
        step = build_step(task.replace(options=options), baseline_plan)
        new_costs = TaskCosts(
            costs.task.replace(batch=batch, options=options), devices, options.remat
        )
        return build_within_budget(Baseline(step, new_costs, layout), budget, log, must_fit=False)

    try:
        built = search(task.options)
    except InexactMicroBatchesError:  # The cost model checked exactness only without remat.
        built = search(dataclasses.replace(task.options, accumulate=1))
    _report(built, plan, budget, log)
    return built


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


def _upper_bound_fits(planned: BuiltStep, other: BuiltStep, budget: MemoryBudget) -> bool:
    """Checks whether ``other`` fits, by scaling the memory of ``planned`` pessimistically."""
    memory, shards = planned.plan.memory, _num_shards(planned)
    assert memory is not None

    def sizes(built: BuiltStep) -> tuple[float, float, float]:
        """Returns examples per device, examples per pipeline micro-batch, and example size."""
        batch_size, pipeline = built.task.batch_size, built.plan.stages.value
        per_device = batch_size if batch_size % shards else batch_size / shards
        per_micro_batch = per_device / pipeline.micro_batches if pipeline else per_device
        return per_device, per_micro_batch, num_elements(built.task.batch) / batch_size

    batch_ratio, micro_batch_ratio, length_ratio = (
        max(x / y, 1) for x, y in zip(sizes(other), sizes(planned), strict=True)
    )
    growth = max(batch_ratio, micro_batch_ratio) * length_ratio
    if growth == 1:
        return True
    # No known array grows faster than attention scores, which are quadratic in the length.
    return memory.size * growth**2 <= budget.usable and not memory.unknown


def _report(
    built: BuiltStep, before: StepPlan, budget: MemoryBudget, log: Callable[[str], None]
) -> None:
    """Warns if the new step exceeds the memory limit, or else logs a changed policy."""
    plan, subject = built.plan, f"a batch of another shape ({format_shapes(built.task.batch)})"
    assert plan.memory is not None
    if plan.memory.size > budget.limit:
        warn_once_per_job(
            f"Trainer: {subject} needs about {format_bytes(plan.memory.size)} on a device, which "
            f"may use {format_bytes(budget.limit)}. Give the largest batch as the example.",
            PerformanceWarning,
        )
    elif plan.policy != before.policy:
        log(f"{subject} has a plan of its own: {'; '.join(describe_memory(plan))}")
