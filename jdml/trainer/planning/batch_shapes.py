"""Plans the step for a batch whose shapes differ from the example batch, such as a short last one.

The automatic choices (micro-batches, remat, chunking) were validated only for the example batch
that the Trainer was created with. A new shape reuses them if they still fit in memory and give the
same result, and otherwise gets its own plan on the same mesh. An automatic choice therefore never
changes a result or causes a batch to be rejected. ``StepPlanner`` calls this once per new shape.

*Workers* are the positions on the ``data`` axis, if the optimizer communicates over it.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.gradient_passes.accumulation.planner import round_up_to_divisor
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.step_plan import Decision, StepPlan
from jdml.sharding.batches.samples import split_batch_shapes
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.compile import CompiledProgram, compile_step
from jdml.step.options import CompileOptions, Variant
from jdml.step.tracebacks import with_short_tracebacks
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.plan_messages import format_shapes
from jdml.trainer.planning.roles import declare_roles
from jdml.trainer.task.task import Task


def count_repeats(planned: BuiltStep, batch_size: int) -> int:
    """Returns how often to repeat a batch, so that its shards and micro-batches are of one size."""
    task, pipeline = planned.task, planned.plan.stages.value
    num_micro_batches = task.accumulate
    if task.has_custom_pipeline:
        num_micro_batches *= _count_custom_micro_batches(planned)
    elif pipeline is not None and not _allows_any_micro_batches(task, planned.plan):
        num_micro_batches *= pipeline.micro_batches
    elif _allows_any_micro_batches(task, planned.plan):
        num_micro_batches = 1
    # A global loss also accepts a batch that cannot be sharded evenly, by replicating it.
    if num_micro_batches == 1 and not (task.loss_per_worker or task.has_custom_pipeline):
        return 1
    multiple = _num_shards(planned) * num_micro_batches
    return multiple // math.gcd(multiple, batch_size)


def _allows_any_micro_batches(task: Task, plan: StepPlan) -> bool:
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
    # The loss calls the pipeline itself, so find the smallest batch with which it can be traced.
    most = max(task.batch_size // (_num_shards(planned) * task.accumulate), 1)
    for count in range(1, most):
        if most % count == 0:
            batch = split_batch_shapes(task.batch, task.sample_dims, most // count)
            with contextlib.suppress(ValueError, TypeError):
                task.replace(batch=batch).jaxpr  # noqa: B018 (It raises for too few examples.)
                return count
    return most


@with_short_tracebacks
def plan_step_for_shapes(
    planned: BuiltStep,
    checked: StoredPlan | None,
    costs: TaskCosts,
    batch: PyTree,
    budget: MemoryBudget | None,
    log: Callable[[str], None],
) -> CompiledProgram[BuiltStep]:
    """Returns the program for a global batch of these shapes. Every process must call this.

    It first compiles the existing memory policy (micro-batches, remat and chunking). If that does
    not fit or would change the result, it searches for a new policy.

    Args:
      planned, checked: The step for the example batch, and the result of its search.
      costs: The cost models for the example batch.
      batch: The new shapes.
      budget: The memory per device; None if memory is not checked.
      log: Logs a message.
    """
    task = planned.task.replace(batch=batch, is_for_example=False)
    task, plan = _replace_given_micro_batches(task, planned)
    plan = _adapt_pipeline(task, plan)
    is_even = task.batch_size % _num_shards(planned) == 0
    is_uneven_across_workers = planned.num_sharing_workers > 1 and not is_even
    # If the plan is unchanged, the existing jitted function can retrace for the new shapes. The
    # exception is a batch that the workers cannot split evenly: its trace may sum other gradients
    # exactly, and would overwrite the list of such gradients that ``explain`` reports.
    is_reused = plan is planned.plan and not is_uneven_across_workers
    same_policy = dataclasses.replace(planned, task=task) if is_reused else build_step(task, plan)
    subject = f"a batch of another shape ({format_shapes(batch)})"
    new_costs = TaskCosts(costs.task.replace(batch=batch), costs.devices, task.options.remat)
    roles = declare_roles(same_policy, new_costs, later_batch=subject)
    # `checked` is the candidate to compile first. jdml's micro-batches need an even batch.
    if checked is not None and (is_even or not plan.has_chosen_micro_batches):
        checked = checked._replace(candidate=checked.candidate._replace(policy=plan.policy))
    else:
        checked = None
    reason = planned.plan.is_optimized.reason
    options = CompileOptions(task.options, budget, log, checked=checked, fallback_reason=reason)
    # With per-worker losses, the step itself rejects an uneven batch.
    if task.loss_per_worker and not is_even:
        return CompiledProgram(Variant(same_policy, roles), options)
    compiled = compile_step(same_policy, roles, options)
    if budget is not None and compiled.step.policy != plan.policy:
        log(f"{subject} has a plan of its own: {'; '.join(compiled.describe())}")
    return compiled


def _replace_given_micro_batches(task: Task, planned: BuiltStep) -> tuple[Task, StepPlan]:
    """Lets jdml choose exact micro-batches if the user's numbers do not divide the task's batch."""
    plan, options, num_shards = planned.plan, task.options, _num_shards(planned)
    num_given = task.accumulate * (options.micro_batches or 1)
    is_divisible = num_given == 1 or task.batch_size % (num_shards * num_given) == 0
    if is_divisible or not _allows_any_micro_batches(task, plan):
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
