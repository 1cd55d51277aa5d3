"""Holds the builder's planners for one task: one for each shape of its batches.

The constructor lays the step out without compiling. Its memory is planned only when the step is
needed, and a resumed run begins with the plan from its checkpoint. That search may replace a mesh
that jdml has chosen, so call ``settle_mesh`` before an array is placed on it, or the user sees it.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Hashable
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.fallback import call_with_fallback
from jdml.compiler.planning.annotations import INFERRED_SPECS
from jdml.compiler.planning.joined_batches import check_no_pairing_in_loss
from jdml.compiler.planning.loop.stored import read_stored_plan
from jdml.compiler.planning.mesh_search import may_be_replaced
from jdml.compiler.step_plan import Decision, StepPlan, fits_by_estimate, is_in_doubt, is_revisable
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather
from jdml.sharding.batches.samples import split_batch_shapes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import fast_compile_options
from jdml.step.call.planner import StepPlanner
from jdml.step.call.step_log import StepLog
from jdml.step.capture.tracebacks import with_short_tracebacks
from jdml.step.layout.losses import allows_any_micro_batches, count_batch_shards
from jdml.step.search.options import OtherLayouts
from jdml.train.saving.record import Json
from jdml.train.step.function import UpdateFunction
from jdml.train.step.make import TrainStep
from jdml.train.step.state_roles import StateShardings
from jdml.train.task.declaration import lay_out_for_batch, lay_out_task
from jdml.train.task.plan_messages import describe_layout, describe_one_message, describe_search
from jdml.train.task.task import Task

_SEEN_MESH = (
    "this mesh depends on uncertain estimates, but stays because the program has read it; to let "
    "jdml check it, read trainer.mesh, specs and abstract_state only after the first step"
)


class TaskPlanner:
    """The training steps of one task. It holds no arrays. Every process must make the same calls.

    Args:
      task: The user's loss, optimizer and options, with the shapes of the weights and the batch.
      arrays: The Trainer's device arrays, which are not deducted from the memory budget.
      log: Logs a message.
      mesh: The mesh, if it was chosen earlier.

    Attributes:
      example: The planner of the step for the example batch.
      task_without_mesh: The given task, from which another mesh can be planned.
      log: Logs each message on the plan once.
      is_mesh_seen: Set by the Trainer once the user has read the mesh, which must then stay.
      on_new_mesh: A callback that the Trainer sets, to learn when the mesh is replaced.
    """

    def __init__(
        self,
        task: Task,
        arrays: PyTree,
        log: Callable[[str], None],
        mesh: Decision[Mesh] | None = None,
    ) -> None:
        self.example = StepPlanner(lay_out_task(task, arrays, mesh), log)
        self.task_without_mesh = task
        self.is_mesh_seen = False
        self.on_new_mesh: Callable[[Mesh], None] = lambda mesh: None
        self.log = StepLog(log)
        self._saved_record: Json = {}
        self._is_mesh_revisable = mesh is None and is_revisable(self.plan.mesh)
        self._is_layout_withheld = False
        self._by_shapes: dict[Hashable, StepPlanner[UpdateFunction]] = {}

    @property
    def task(self) -> Task:
        """The program to train."""
        return cast(Task, self.example.layout.losses[0].task)

    @property
    def plan(self) -> StepPlan:
        """The plan for the example batch; without memory savings until :meth:`finalize`."""
        return self.example.loss.plan

    @property
    def mesh(self) -> Mesh:
        return self.example.layout.mesh.value

    @property
    def state(self) -> StateShardings:
        """The shapes and shardings of the training state."""
        return self.example.program.function.layout

    @property
    def weight_specs(self) -> tuple[PyTree, list[PartitionSpec]]:
        """The specs of the parameters, and one for each array of the model's own state."""
        paths = [path for path, _ in leaves_with_paths(self.task.initial_state)]
        state_specs = [self.task.state_specs.get(path, PartitionSpec()) for path in paths]
        return self.plan.specs.value, state_specs

    @property
    def is_final(self) -> bool:
        """Whether :meth:`finalize` has completed."""
        return self.example.compiled is not None

    @property
    def record(self) -> Json:
        """The plan as JSON, for checkpoints. Before :meth:`finalize`, the saved plan to try."""
        return self.example.compiled.to_record() if self.example.compiled else self._saved_record

    def use_saved_plan(self, record: Json) -> None:
        """Offers a checkpoint's plan for reuse; has no effect after :meth:`finalize`."""
        self._saved_record = record
        self.example.saved = read_stored_plan(record)

    def log_layout(self) -> None:
        """Logs the mesh and the advice on it; if it may be replaced, only once it is final."""
        self._is_layout_withheld = self._is_mesh_revisable and may_be_replaced(self.plan.mesh)
        if not self._is_layout_withheld:
            self.log(*describe_layout(self.example.program))

    def keep_mesh(self) -> None:
        """Makes the current mesh final."""
        self._is_mesh_revisable = False
        if self._is_layout_withheld:
            self.log_layout()

    def settle_mesh(self, arrays: PyTree) -> None:
        """Makes the mesh final; if it rests on uncertain estimates, compiles the step first."""
        if is_in_doubt(self.plan.mesh) and self._may_change_mesh():
            self._search(self.example.settle, arrays)
        self.keep_mesh()

    @collecting_rarely()
    def create_weights(self, place: Callable[..., tuple[PyTree, PyTree]]) -> tuple[PyTree, PyTree]:
        """Returns ``place(mesh, specs, XLA's options)``. That makes the mesh final."""
        self.keep_mesh()
        # Checkpoints omit frozen weights, so these must be recreated bit for bit. Other compiler
        # options could change them.
        options = fast_compile_options(self.mesh) if self.task.options.frozen is None else None
        create = functools.partial(place, self.mesh, self.weight_specs, options)
        return call_with_fallback("Trainer", self.mesh, create)

    def refuse_if_too_large(self, arrays: PyTree) -> None:
        """If no mesh has enough memory by the estimate, compiles the step, which may raise."""
        if not fits_by_estimate(self.plan.mesh):
            self._search(self.example.settle, arrays)

    @with_short_tracebacks
    def finalize(self, arrays: PyTree) -> StepPlanner[UpdateFunction]:
        """Plans memory on the first call, and returns the planner for the example batch.

        Raises:
          ValueError: the step does not fit under any policy that the user's options allow.
        """
        if not self.is_final:
            self.task.model_loss.renew_trace()
            if not self._saved_record:  # A resumed run already logged this when it was started.
                self.log(*describe_one_message(self.state))
            self._search(self.example.compile, arrays)
            self.log(*describe_search(self.example))
        return self.example

    def _may_change_mesh(self) -> bool:
        """Checks whether the mesh may still change; makes it final if any process has read it."""
        is_shared = self._is_mesh_revisable and self.mesh.is_multi_process
        if is_shared and any(all_gather(self.is_mesh_seen, "planning the mesh")):
            self.keep_mesh()
            if is_in_doubt(self.plan.mesh):
                self.log.announce(_SEEN_MESH)
        return self._is_mesh_revisable

    @collecting_rarely()
    def _search(
        self, search: Callable[[PyTree, OtherLayouts[UpdateFunction]], object], arrays: PyTree
    ) -> None:
        """Runs a search that may choose another layout, and logs what that changes."""
        task = self.task_without_mesh
        inferred = task.replace(options=dataclasses.replace(task.options, annotations_fit=False))
        variants = {}
        if self.task.has_annotated_specs:
            variants[INFERRED_SPECS] = functools.partial(
                lay_out_task, inferred, arrays, self.plan.mesh
            )
        move_to = functools.partial(lay_out_task, task, arrays)
        before = self.example.layout
        search(arrays, OtherLayouts(move_to if self._may_change_mesh() else None, variants))
        if self.example.layout is not before:
            if not self.task.options.annotations_fit:
                self.task_without_mesh = inferred
            if not self._is_layout_withheld:
                self.log(*describe_layout(self.example.program))
            self.on_new_mesh(self.mesh)
        self.keep_mesh()

    @functools.cached_property
    def step(self) -> TrainStep:
        """The step, after :meth:`finalize`. Each state runs a fork with its frozen weights."""
        task = self.task
        config = self.example.program.function.config
        step = TrainStep(config, None, task.options.host_batch, self._prepare_call)
        step.count_repeats = self.count_repeats
        # Joining the processes' batches into a global one is wrong for a loss that pairs parts of
        # its batch. The example batch may have been global, so the first local one is checked.
        if not task.loss_per_worker:
            step.placer.check_joinable = functools.partial(check_no_pairing_in_loss, task)
        if self.plan.positions is not None and not task.is_batch_placed:
            step.placer.joiner.position_dims = self.plan.positions.input_dims
        return step

    def _prepare_call(self, batch: PyTree) -> StepPlanner[UpdateFunction]:
        """Like :meth:`for_batch`, once the state is on the devices."""
        if batch is None:
            return self.example
        planner = self.for_batch(batch)
        if not planner.has_run:
            planner.compile().make_room()
        return planner

    def for_batch(self, batch: PyTree) -> StepPlanner[UpdateFunction]:
        """Returns the planner for a global batch, after :meth:`finalize`. Plans each shape once."""
        key = _get_shapes(batch)
        if key not in self._by_shapes:
            task = self.task
            # DP-SGD batches have a fixed shape, and a user's pipeline has fixed micro-batches.
            is_fixed = task.options.privacy is not None or task.has_custom_pipeline
            is_example = is_fixed or key == _get_shapes(task.batch)
            self._by_shapes[key] = self.example if is_example else self._plan_other_shapes(batch)
        return self._by_shapes[key]

    @with_short_tracebacks
    @collecting_rarely()
    def _plan_other_shapes(self, batch: PyTree) -> StepPlanner[UpdateFunction]:
        """Keeps the example's memory savings if they still fit and give the same result."""
        example = self.example
        if all(planner is example for planner in self._by_shapes.values()):  # It retraces the loss.
            self.task.model_loss.warn_if_changed("a batch of another shape")
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x)), batch
        )
        layout = lay_out_for_batch(example.loss, self.state, shapes)
        loss = layout.losses[0]
        checked = example.compile().stored
        is_even = loss.task.batch_size % count_batch_shards(self.mesh) == 0
        if checked is not None and (is_even or not loss.plan.has_chosen_micro_batches):
            checked = checked._replace(candidate=checked.candidate._replace(policy=layout.policy))
        else:  # The micro-batches that jdml has chosen need an even batch.
            checked = None
        budget = example.compile().budget
        planner = StepPlanner(
            layout,
            self.log.announce,
            budget=budget,
            checked=checked,
            fallback_reason=example.fallback_reason,
        )
        compiled = planner.compile()
        if budget is not None and compiled.step.policy != layout.policy:
            lines = "; ".join(compiled.describe())
            self.log.announce(f"{layout.later_batch} has a plan of its own: {lines}")
        return planner

    def count_repeats(self, batch_size: int) -> int:
        """Returns how often to repeat a batch, to get shards and micro-batches of one size."""
        task = self.task
        pipeline = self.plan.stages.value
        num_micro_batches = task.accumulate
        if task.has_custom_pipeline:
            num_micro_batches *= self._count_custom_micro_batches()
        elif allows_any_micro_batches(self.example.loss):
            num_micro_batches = 1
        elif pipeline is not None:
            num_micro_batches *= pipeline.micro_batches
        # A global loss also accepts a batch that cannot be sharded evenly, by replicating it.
        if num_micro_batches == 1 and not (task.loss_per_worker or task.has_custom_pipeline):
            return 1
        multiple = count_batch_shards(self.mesh) * num_micro_batches
        return multiple // math.gcd(multiple, batch_size)

    def _count_custom_micro_batches(self) -> int:
        """Returns the number of micro-batches of the user's pipeline, or a multiple of it."""
        task = self.task
        if task.custom_pipeline is not None:
            return task.custom_pipeline.micro_batches
        # The loss calls the pipeline itself, so find the smallest batch that it can be traced with.
        most = max(task.batch_size // (count_batch_shards(self.mesh) * task.accumulate), 1)
        for count in range(1, most):
            if most % count == 0:
                batch = split_batch_shapes(task.batch, task.sample_dims, most // count)
                with contextlib.suppress(ValueError, TypeError):
                    task.replace(batch=batch).jaxpr  # noqa: B018 (It raises for too few examples.)
                    return count
        return most


def _get_shapes(batch: PyTree) -> Hashable:
    leaves, structure = jax.tree.flatten(batch)
    return structure, *map(np.shape, leaves)
