"""Plans each loss of a step, and turns that plan into the settings of its gradient.

A task describes a loss to the compiler, which chooses the mesh, the weights' specs and the kernels.
The entry point may then override specs, before the plan gets its pipeline and FSDP's codec.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, Self

from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.accumulation.planner import round_up_to_divisor
from jdml.compiler.planning.codec import choose_exchange
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.pipeline import with_stages
from jdml.compiler.planning.sharding_plan import choose_sharding
from jdml.compiler.step_plan import Decision, StepPlan
from jdml.compiler.task import LossTask
from jdml.runtime.plan_store import PlanStore
from jdml.sharding.batches.samples import split_batch_shapes
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.trees.divisibility import count_shards


@dataclasses.dataclass(frozen=True, eq=False)
class PlannedLoss[TaskT: LossTask]:
    """A loss with its cost models, and its plan without the memory savings that jdml chooses."""

    task: TaskT
    plan: StepPlan
    costs: TaskCosts

    def with_plan(self, **decisions: Any) -> Self:
        """Returns the loss with these entries of its plan replaced."""
        return dataclasses.replace(self, plan=dataclasses.replace(self.plan, **decisions))

    def with_task(self, **changes: Any) -> Self:
        """Returns the loss with these fields of its task replaced, also in its cost models."""
        task = self.task.replace(**changes)
        costs = TaskCosts(
            self.costs.task.replace(**changes), self.costs.devices, task.options.remat
        )
        return dataclasses.replace(self, task=task, costs=costs)

    def with_pipeline_and_codec(self) -> Self:
        """Completes a plan whose specs are final, except for the axis ``stage``."""
        loss = self.with_plan(fsdp_exchange=choose_exchange(self.task, self.plan))
        return dataclasses.replace(self, plan=with_stages(self.task, loss.plan))

    def with_pipeline_messages(self, lines: Sequence[str]) -> Self:
        """Returns the loss with the sentences that explain its pipeline."""
        return self.with_plan(stages=dataclasses.replace(self.plan.stages, effects=tuple(lines)))

    def count_gradient_bytes(self, mesh: Mesh) -> int:
        """Returns the memory per device of one gradient."""
        specs = dict(leaves_with_paths(self.plan.specs.value))
        num_bytes = 0
        for path, param in leaves_with_paths(self.task.trained):
            num_shards = count_shards(list_spec_axes(specs[path]), mesh)
            num_bytes += param.size * param.dtype.itemsize // num_shards
        return num_bytes


def plan_loss[TaskT: LossTask](
    task: TaskT, arrays: PyTree, mesh: Decision[Mesh] | None, store: PlanStore | None = None
) -> tuple[PlannedLoss[TaskT], list[str]]:
    """Chooses the mesh, the specs and the kernels; returns messages on them too. Compiles nothing.

    Args:
      task: The loss.
      arrays: The step's arrays, which are not deducted from the memory budget.
      mesh: The mesh, unless it is to be chosen.
      store: Keeps the result of the search for a mesh.
    """
    task, plan, costs, notes = choose_sharding(task, arrays, mesh, store)
    return PlannedLoss(task, plan, costs), notes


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
