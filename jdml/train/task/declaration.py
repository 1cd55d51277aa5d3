"""Declares the Trainer's step to the builder: its loss, its state, and the roles of its arguments.

The builder plans the loss. This module adds the model's sharding annotations. If the optimizer has
workers, it also decides whether they compute one loss together, and whether they take local steps.
Nothing is compiled.
"""

import dataclasses
import functools
from typing import Any, Literal

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding

from jdml._typing import PyTree
from jdml.compiler.drivers.loss import apply_plan, has_pipeline
from jdml.compiler.planning.network import warn_without_network
from jdml.compiler.planning.pipeline import describe_pipeline, get_micro_batches
from jdml.compiler.planning.sharding_plan import PlannedLoss, plan_loss
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.compiler.step_plan import Decision, MemoryPolicy, StepPlan
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime.plan_store import PlanStore, digest
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import format_array_type, spans_all_processes
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.step.build.gradients.batch import check_batch
from jdml.step.build.gradients.config import get_step_axes
from jdml.step.capture.user_mesh import check_same_devices
from jdml.step.layout.losses import adapt_to_batch, get_gradient_settings
from jdml.step.layout.step_layout import StepLayout
from jdml.step.layout.zero import warn_of_unused_zero
from jdml.tracing.signature import fingerprint
from jdml.train.privacy.gradient import check_private_config
from jdml.train.privacy.sampler import PoissonSample
from jdml.train.step.config import StepConfig
from jdml.train.step.function import UpdateFunction, lay_out_update, place_shapes
from jdml.train.step.state_roles import StateShardings, declare_state
from jdml.train.step.train_step import to_typed_key
from jdml.train.task.annotations import with_annotations
from jdml.train.task.local_steps import with_local_steps
from jdml.train.task.make import describe_loss, with_optimizer_paths
from jdml.train.task.per_worker_loss import PerWorkerLossReason
from jdml.train.task.task import RULES_VERSION, Task

TaskLayout = StepLayout[UpdateFunction]

_UNHASHED_OPTIONS = ("key", "frozen", "mesh", "axis_roles", "devices", "specs", "privacy")
"""Options that do not affect memory, or that are covered by the state's shapes and the mesh."""


def lay_out_task(task: Task, arrays: PyTree, mesh: Decision[Mesh] | None = None) -> TaskLayout:
    """Returns the step for the example batch, on ``mesh`` or else on one that is chosen.

    ``arrays`` are the Trainer's own, which are not deducted from the memory budget.

    Raises:
      ValueError: options are incompatible, or the batch cannot be split evenly.
    """
    loss, notes = plan_loss(task, arrays, mesh)
    task = loss.task
    chosen_mesh = loss.plan.mesh.value
    check_same_devices(task.caller, task.jaxpr, chosen_mesh)
    warn_without_network(task.options, chosen_mesh)
    warn_of_unused_zero(task.options, chosen_mesh, task.has_workers)
    task = with_optimizer_paths(
        task.with_notes(*describe_loss(task)), chosen_mesh.shape.get(WORKERS, 1)
    )
    task, plan = with_annotations(task.with_notes(*notes), loss.plan)
    loss = dataclasses.replace(loss, task=task, plan=plan).with_pipeline_and_codec()
    state = _declare_state(loss)
    # This rejects a schedule-free optimizer whose evaluation weights jdml cannot compute.
    state.schedule_free.check(task.caller)

    # Only that state shows whether the workers can share a loss, and can take local steps.
    if (reason := _find_per_worker_reason(loss, state)) is not None:
        loss = loss.with_task(per_worker_reason=reason)
    loss = dataclasses.replace(loss, task=with_local_steps(loss.task, chosen_mesh, state))
    if loss.task is not task:
        state = _declare_state(loss)  # This reuses the traces of the optimizer.
    task = loss.task
    if task.loss_per_worker or task.accumulate > 1 or task.options.privacy:
        _check_batch(loss)

    stacks = state.stacking.persistent_stacks if state.stacking else ()
    loss = loss.with_pipeline_messages(describe_pipeline(task, loss.plan, stacks))
    return _lay_out(loss, state, store=PlanStore(functools.cache(lambda: _digest(loss, state))))


def lay_out_for_batch(loss: PlannedLoss[Task], state: StateShardings, batch: PyTree) -> TaskLayout:
    """Returns the step for a global batch of other shapes, such as a short last one.

    ``loss`` has the memory savings of the example batch, which the search tries first.
    """
    loss = adapt_to_batch(loss, batch)
    if loss.task.loss_per_worker:
        _check_batch(loss, num_micro_batches=1)
    return _lay_out(loss, state, later_batch=f"a batch of another shape ({format_shapes(batch)})")


def _lay_out(loss: PlannedLoss[Task], state: StateShardings, **others: Any) -> TaskLayout:
    task = loss.task
    plan = loss.plan

    def make_function(policy: MemoryPolicy, xla_options: CompilerOptions) -> UpdateFunction:
        return UpdateFunction(make_config(task, plan.with_policy(policy)), state, xla_options)

    # A call reuses the planned program only if its batch arrives like the example.
    config = make_config(task, plan)
    batch = task.batch
    if task.options.privacy is not None:
        present = jax.ShapeDtypeStruct(jax.tree.leaves(batch)[0].shape[:1], jnp.bool_)
        batch = PoissonSample(batch, present)
    if task.is_batch_placed:
        batch = place_shapes(config, batch)
    elif spans_all_processes(config.mesh):  # Several processes always place their batches.
        batch = place_shapes(config, batch, plan.positions)
    return lay_out_update(
        config,
        state,
        batch,
        make_function,
        mesh=plan.mesh,
        policy=plan.policy,
        options=task.options,
        losses=[loss],
        **others,
    )


def make_config(task: Task, plan: StepPlan) -> StepConfig:
    """Translates a task and its plan to the arguments of a training step."""
    options = task.options
    mesh = plan.mesh.value
    workers, batch_axes = get_step_axes(mesh, task.has_workers)
    has_per_worker_pipeline = task.has_custom_pipeline and task.loss_per_worker
    return StepConfig(
        **get_gradient_settings(task, plan),
        loss_fn=apply_plan(task, plan, task.custom_pipeline),
        tx=task.optimizer,
        given_mesh=mesh,
        workers=workers or (),
        partial_axes=(WORKERS,) if task.workers_share_loss else (),
        batch_axes=batch_axes,
        specs=plan.specs.value,
        accumulate=plan.accumulate.value,
        whole_batch=not task.has_custom_pipeline,
        if_inexact="raise" if plan.has_chosen_micro_batches else "average",
        given_mapping=StagedLoss.mapping if has_per_worker_pipeline else None,
        model_state=_choose_state_mode(task),
        loss_takes_state=_choose_state_mode(task) is not None or not has_pipeline(task, plan),
        before_step=None if task.average is None else task.average.update,
        after_update=None if task.average is None else task.average.skip_micro_steps,
        diagnostics=True,
        rules_version=RULES_VERSION,
        warns_of_uneven_batch=task.is_for_example,
        warns_of_unused_axes=task.is_for_example and plan.mesh.chosen_by != "jdml",
        frozen=options.frozen,
        privacy=options.privacy,
        zero=options.zero if batch_axes else 0,
        optimizer_memory=options.optimizer_memory,
        skip_not_finite=options.skip_not_finite,
        local_steps=task.local_steps,
        shares_keys=task.has_auto_local_steps and task.average is None,
        is_optimized=plan.is_optimized,
    )


def _choose_state_mode(task: Task) -> Literal["mean", "local"] | None:
    """Returns whether model state is averaged in every step, stored per worker, or absent."""
    if not jax.tree.leaves(task.model_state):
        return None
    # To average a moving average of the parameters in every step would cost an all-reduce of the
    # whole model. Local states are averaged when they are read.
    is_local = task.average is not None or task.local_steps
    return "local" if task.loss_per_worker and is_local else "mean"


def _declare_state(loss: PlannedLoss[Task]) -> StateShardings:
    task = loss.task
    config = make_config(task, loss.plan)
    if config.privacy is not None:
        check_private_config(config, config.privacy)

    def shard(path: Any, x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
        # A moving average of the state has the same path below another key.
        spec = task.state_specs.get(path_str(path[1:] if task.model_loss.is_dict else path))
        return x if spec is None else x.update(sharding=NamedSharding(config.mesh, spec))

    key_type = jax.eval_shape(lambda: to_typed_key(task.options.key))
    key = jax.ShapeDtypeStruct(key_type.shape, key_type.dtype)
    return declare_state(config, task.params, key, jax.tree.map_with_path(shard, task.model_state))


def _find_per_worker_reason(
    loss: PlannedLoss[Task], state: StateShardings
) -> PerWorkerLossReason | None:
    """Returns a reason for per-worker losses that only the declared state reveals, or None."""
    task = loss.task
    if not task.workers_share_loss:
        return None
    if state.weights_differ:
        return PerWorkerLossReason.WEIGHTS_DIFFER
    wraps_pipeline = task.has_custom_pipeline and not make_config(task, loss.plan).is_pipeline
    return PerWorkerLossReason.CALLS_PIPELINE if wraps_pipeline else None


def _check_batch(loss: PlannedLoss[Task], num_micro_batches: int | None = None) -> None:
    task = loss.task
    mesh = loss.plan.mesh.value
    workers, batch_axes = get_step_axes(mesh, task.has_workers)
    dims = resolve_sample_dims("step", task.batch, task.sample_dims)
    count = num_micro_batches or task.accumulate
    check_batch(task.batch, mesh, workers or (), count, batch_axes, dims)


def _digest(loss: PlannedLoss[Task], state: StateShardings) -> str:
    """Hashes the options, shapes and operations. Constants affect neither memory nor a rewrite."""
    task = loss.task
    options = task.options
    arrays = jax.tree.leaves((state.abstract, state.frozen_shapes))
    return digest(
        (loss.plan.mesh.value.shape_tuple, get_micro_batches(task, loss.plan)),
        [(x.shape, x.dtype, x.sharding.spec) for x in arrays],
        {name: value for name, value in vars(options).items() if name not in _UNHASHED_OPTIONS},
        (options.privacy is None, task.has_workers, task.loss_per_worker),
        [(x.shape, x.dtype) for x in jax.tree.leaves(task.batch)],
        fingerprint(task.jaxpr, with_consts=False),
    )


def format_shapes(batch: PyTree) -> str:
    """Formats the shapes of a batch, as in ``x: float32[8, 4], y: int32[8]``."""
    if not isinstance(batch, jax.ShapeDtypeStruct):
        return ", ".join(f"{path}: {format_array_type(x)}" for path, x in leaves_with_paths(batch))
    return format_array_type(batch)
