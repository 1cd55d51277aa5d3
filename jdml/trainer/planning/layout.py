"""Chooses the layout of the Trainer's step, when ``StepPlanner`` starts; nothing is compiled.

The compiler chooses the mesh, the specs, FSDP's codec and the pipeline. This module adds the
model's sharding annotations. If the optimizer communicates over the ``data`` axis, whose positions
are then called *workers*, it also decides whether they compute one loss together, and whether they
take *local steps*: steps without any communication between the optimizer's exchanges.
"""

import dataclasses

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.planning import codec
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.network import warn_without_network
from jdml.compiler.planning.pipeline import describe_pipeline, with_stages
from jdml.compiler.planning.sharding_plan import (
    choose_sharding,
)
from jdml.compiler.step_plan import Decision
from jdml.sharding.mesh import WORKERS
from jdml.step.user_mesh import check_same_devices
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.planning.annotations import with_annotations
from jdml.trainer.planning.local_steps import with_local_steps
from jdml.trainer.task.make import describe_loss, with_optimizer_paths
from jdml.trainer.task.per_worker_loss import PerWorkerLossReason
from jdml.trainer.task.task import Task


def choose_layout(
    task: Task, trainer_arrays: PyTree, mesh: Decision[Mesh] | None = None
) -> tuple[BuiltStep, TaskCosts]:
    """Chooses the layout of a task, and builds its baseline step.

    Args:
      task: The user's loss, optimizer and options, with the shapes of the weights and the batch.
      trainer_arrays: The Trainer's device arrays, which are not deducted from the memory budget.
      mesh: The mesh, if it was chosen earlier.

    Returns:
      The step without any automatic memory savings, and the cost models of its loss.
    """
    task, plan, costs, notes = choose_sharding(task, trainer_arrays, mesh)
    check_same_devices(task.caller, task.jaxpr, plan.mesh.value)
    warn_without_network(task.options, plan.mesh.value)
    num_workers = plan.mesh.value.shape.get(WORKERS, 1)
    task = with_optimizer_paths(task.with_notes(*describe_loss(task)), num_workers)
    task, plan = with_annotations(task.with_notes(*notes), plan)

    # Choose FSDP's collectives and the pipeline stages.
    plan = dataclasses.replace(plan, fsdp_exchange=codec.choose_exchange(task, plan))
    built = build_step(task, with_stages(task, plan))
    # This rejects a schedule-free optimizer whose evaluation weights jdml cannot compute.
    built.step.schedule_free.check(task.caller)

    # Decide whether the workers can share a loss, and can take local steps.
    if (reason := _find_per_worker_reason(built)) is not None:
        task = task.replace(per_worker_reason=reason)
        costs = TaskCosts(
            costs.task.replace(per_worker_reason=reason), costs.devices, task.options.remat
        )
    if (task := with_local_steps(task, built)) is not built.task:
        built = build_step(task, built.plan)  # This reuses the traces from above.

    # Add the sentences that explain the pipeline, if there is one.
    resident_stacks = built.step.stacking.persistent_stacks if built.step.stacking else ()
    effects = describe_pipeline(built.task, built.plan, resident_stacks)
    stages = dataclasses.replace(built.plan.stages, effects=effects)
    return built.with_explanations(stages=stages), costs


def _find_per_worker_reason(built: BuiltStep) -> PerWorkerLossReason | None:
    """Returns a reason for per-worker losses that only the built step reveals, or None."""
    if not built.task.workers_share_loss:
        return None
    if any(jax.tree.leaves(built.step.per_worker.params)):
        return PerWorkerLossReason.WEIGHTS_DIFFER
    wraps_pipeline = built.task.has_custom_pipeline and not built.step.program.config.is_pipeline
    return PerWorkerLossReason.CALLS_PIPELINE if wraps_pipeline else None
