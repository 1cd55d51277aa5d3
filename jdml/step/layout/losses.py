"""Turns the plan of a loss into the settings of its gradient, also for batches of other shapes."""

import dataclasses
import math
from typing import Any

from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.accumulation.planner import round_up_to_divisor
from jdml.compiler.planning.sharding_plan import PlannedLoss
from jdml.compiler.step_plan import Decision, StepPlan
from jdml.compiler.task import LossTask
from jdml.sharding.batches.samples import split_batch_shapes
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.trees.divisibility import count_shards


def adapt_to_batch[TaskT: LossTask](loss: PlannedLoss[TaskT], batch: PyTree) -> PlannedLoss[TaskT]:
    """Returns the loss for a batch of other shapes, with the same mesh, specs and kernels.

    If the user's micro-batches do not divide that batch, jdml chooses exact ones, none larger.
    """
    before = loss.task
    loss = loss.with_task(batch=batch, is_for_example=False)
    task = loss.task
    num_shards = count_batch_shards(loss.plan.mesh.value)
    num_given = task.accumulate * (task.options.micro_batches or 1)
    is_divisible = num_given == 1 or task.batch_size % (num_shards * num_given) == 0
    if not is_divisible and allows_any_micro_batches(loss):
        count = 1
        if loss.plan.stages.value is None:
            needed = math.ceil(task.accumulate * task.batch_size / before.batch_size)
            per_device, remainder = divmod(task.batch_size, num_shards)
            count = round_up_to_divisor(needed, task.batch_size if remainder else per_device)
        options = dataclasses.replace(task.options, accumulate="auto", micro_batches=None)
        task = task.replace(options=options)
        loss = dataclasses.replace(loss, task=task).with_plan(accumulate=Decision(count, "jdml"))

    pipeline = loss.plan.stages.value
    is_given = task.options.micro_batches is not None
    if pipeline is None or is_given or task.batch_size % task.accumulate:
        return loss
    part = split_batch_shapes(batch, task.sample_dims, task.accumulate)
    pipeline = pipeline.for_batch(task.params, task.model_state, part)
    return loss.with_plan(stages=dataclasses.replace(loss.plan.stages, value=pipeline))


def allows_any_micro_batches(loss: PlannedLoss[Any]) -> bool:
    """Checks whether any number of micro-batches gives the same result."""
    if (pipeline := loss.plan.stages.value) is not None:
        # An interleaved schedule takes only some numbers of micro-batches.
        return pipeline.is_exact and pipeline.schedule.chunks == 1
    return not loss.task.options.loss_per_part


def count_batch_shards(mesh: Mesh) -> int:
    """Returns the number of shards of a batch that the mesh divides."""
    return count_shards(get_batch_axes(mesh), mesh)


def get_gradient_settings(task: LossTask, plan: StepPlan) -> dict[str, Any]:
    """Returns the fields of a ``GradientConfig`` that follow from a loss's options and plan."""
    options = task.options
    return {
        "caller": task.caller,
        "rules": options.rules,
        "sample_dims": task.sample_dims,
        "constrain_activations": options.constrain_activations,
        "loss_per_part": options.loss_per_part,
        "is_plain": plan.is_plain,
    }
