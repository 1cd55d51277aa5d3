"""Builds the training step from a ``Task`` (what to compute) and a ``StepPlan`` (how).

:func:`build_step` rewrites the loss, and translates the task and the plan into a ``StepConfig`` for
``jdml.train``. The result can be lowered and compiled from shapes alone, so the planner can compare
candidate steps without allocating arrays.

*Workers* are data-parallel replicas whose Optax chain does the communication. They either share one
loss on the global batch, or each computes a loss on its own shard (``loss_per_worker``).
"""

import dataclasses
import functools
from typing import Any, Literal

import jax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.drivers.loss import add_training_settings, get_attention_settings, has_pipeline
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.passes import run_loss_passes
from jdml.compiler.planning.joined_batches import check_no_pairing_in_loss
from jdml.compiler.planning.planned_step import (
    get_compile_context,
    get_compiler_options,
)
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.compiler.step_plan import MemoryPolicy, StepPlan
from jdml.compiler.task import LossTask
from jdml.compiler.xla_options import CompilerOptions
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.sharding.platforms import first_device
from jdml.step.gradients.batch import check_batch
from jdml.step.gradients.config import get_step_axes
from jdml.train.state import TrainState
from jdml.train.step.assembly import lower_for_shapes
from jdml.train.step.compiled import TrainStep
from jdml.train.step.config import StepConfig
from jdml.train.step.make import make_step_from_config
from jdml.trainer.task.task import RULES_VERSION, Task


@dataclasses.dataclass(frozen=True, eq=False)
class BuiltStep:
    """A training step with its task and plan. Calls reuse a program compiled via :meth:`lower`.

    Attributes:
      task, plan: The arguments of :func:`build_step`.
      step: The step. It holds no arrays; each training state runs a ``fork``, which holds that
        state's frozen weights.
      abstract: The shapes and shardings of the training state.
    """

    task: Task
    plan: StepPlan
    step: TrainStep
    abstract: TrainState

    @property
    def mesh(self) -> Mesh:
        return self.plan.mesh.value

    @property
    def policy(self) -> MemoryPolicy:
        return self.plan.policy

    @property
    def num_sharing_workers(self) -> int:
        """The number of workers that compute one loss together; 1 also without workers."""
        return self.mesh.shape.get(WORKERS, 1) if self.task.workers_share_loss else 1

    @property
    def weight_specs(self) -> tuple[PyTree, list[PartitionSpec]]:
        """The specs of the parameters, and one for each array of the model's own state."""
        paths = [path for path, _ in leaves_with_paths(self.task.initial_state)]
        state_specs = [self.task.state_specs.get(path, PartitionSpec()) for path in paths]
        return self.plan.specs.value, state_specs

    @property
    def sends_one_message(self) -> bool:
        """Whether jdml lets two workers exchange compressed values in one phase instead of two."""
        return self.step.program.chain.one_message.is_used

    @property
    def large_state_paths(self) -> list[str]:
        """The arrays of the optimizer's state that are sharded, although they mirror no weight."""
        stacked = self.step.stacking.large_state_paths if self.step.stacking else []
        return sorted({*self.step.program.layout.large_state_specs, *stacked})

    def lower(self) -> jax.stages.Lowered:
        """Lowers the step for the task's batch shapes.

        Raises:
          InexactMicroBatchesError: jdml has chosen micro-batches that would change the result.
        """
        batch, is_placed = self.task.batch, self.task.is_batch_placed
        with get_compile_context(self.mesh):
            return lower_for_shapes(self.step, self.abstract, batch, is_placed=is_placed)

    def rebuild(self, plan: StepPlan) -> BuiltStep:
        return build_step(self.task, plan)

    def with_policy(self, policy: MemoryPolicy) -> BuiltStep:
        return self.rebuild(self.plan.with_policy(policy))

    def with_explanations(self, **entries: Any) -> BuiltStep:
        """Replaces plan entries to add reasons or messages; the decided values must not change."""
        plan = dataclasses.replace(self.plan, **entries)
        assert plan.policy == self.plan.policy
        return dataclasses.replace(self, plan=plan)

    def get_split_report(self, task: LossTask) -> CutReport | None:
        """Returns how :meth:`lower` has split the loss into micro-batches, if it has."""
        return self.step.cut

    @property
    def xla_options(self) -> CompilerOptions:
        return self.step.compiler_options


def build_step(task: Task, plan: StepPlan) -> BuiltStep:
    """Builds a step. Every step of a Trainer is created here, and is not modified afterwards.

    Raises:
      ValueError: options are incompatible, or the batch cannot be split evenly into shards and
        micro-batches.
    """
    options, mesh = task.options, plan.mesh.value
    workers, batch_axes = get_step_axes(mesh, task.has_workers)
    has_per_worker_pipeline = task.has_custom_pipeline and task.loss_per_worker
    config = StepConfig(
        loss_fn=_make_step_loss(task, plan),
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
        model_state=_state_mode(task),
        loss_takes_state=_state_mode(task) is not None or not has_pipeline(task, plan),
        before_step=None if task.average is None else task.average.update,
        after_update=None if task.average is None else task.average.skip_micro_steps,
        in_backward=None,
        diagnostics=True,
        caller="Trainer",
        rules_version=RULES_VERSION,
        warns_of_uneven_batch=task.is_for_example,
        warns_of_unused_axes=plan.mesh.chosen_by != "jdml",
        frozen=options.frozen,
        privacy=options.privacy,
        sample_dims=options.sample_dims,
        loss_per_part=options.loss_per_part,
        rules=options.rules,
        zero=options.zero,
        optimizer_memory=options.optimizer_memory,
        skip_not_finite=options.skip_not_finite,
        local_steps=task.local_steps,
        shares_keys=task.has_auto_local_steps and task.average is None,
        constrain_activations=options.constrain_activations,
        is_plain=plan.is_plain,
        is_optimized=plan.is_optimized.value,
    )
    xla_options = get_compiler_options(options, mesh, plan.policy, [task])
    init_state, step = make_step_from_config(config, 1, xla_options, options.host_batch)
    # Joining the processes' batches into a global one is wrong for a loss that pairs parts of its
    # batch. The example batch may have been global, so this is checked at the first local one.
    if not task.loss_per_worker:
        step.placer.check_joinable = functools.partial(check_no_pairing_in_loss, task)
    if plan.positions is not None and not task.is_batch_placed:
        step.placer.joiner.position_dims = plan.positions.input_dims
    key = jax.eval_shape(jax.random.key, 0)
    abstract = init_state.abstract(task.params, key, _shard_model_state(task, mesh))
    if task.loss_per_worker or task.accumulate > 1 or options.privacy:
        dims = step.placer.get_sample_dims(task.batch)
        check_batch(task.batch, mesh, step.workers, task.accumulate, batch_axes, dims)
    return BuiltStep(task, plan, step, abstract)


def _shard_model_state(task: Task, mesh: Mesh) -> PyTree:
    """Returns the shapes of ``model_state``, with a sharding where an annotation gives one."""

    def shard(path: Any, x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
        # A moving average of the state has the same path below another key.
        spec = task.state_specs.get(path_str(path[1:] if task.model_loss.is_dict else path))
        return x if spec is None else x.update(sharding=NamedSharding(mesh, spec))

    return jax.tree.map_with_path(shard, task.model_state)


def _make_step_loss(task: Task, plan: StepPlan) -> Any:
    """Returns the rewritten loss, wrapped in the plan's pipeline and FSDP collectives, if any."""
    settings = get_attention_settings(plan.attention.value, first_device(plan.mesh.value))
    settings = add_training_settings(settings, task, plan, task.custom_pipeline)
    return run_loss_passes(task.loss, settings)


def _state_mode(task: Task) -> Literal["mean", "local"] | None:
    """Returns whether model state is averaged in every step, stored per worker, or absent."""
    if not jax.tree.leaves(task.model_state):
        return None
    # To average a moving average of the parameters in every step would cost an all-reduce of the
    # whole model. Local states are averaged when they are read.
    is_local = task.average is not None or task.local_steps
    return "local" if task.loss_per_worker and is_local else "mean"
