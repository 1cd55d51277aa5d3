"""Plans a task's training step in two phases, and caches the resulting steps.

1. The constructor chooses the layout (mesh, specs, pipeline) without compiling anything.
2. ``finalize`` chooses how to fit in memory (remat, micro-batches, chunking). This may compile
several programs, so it is deferred until the step is needed, and a resumed run reuses the plan from
its checkpoint.

The second phase may revise a planned mesh, until something depends on it. So call ``settle_mesh``
before an array is placed on the mesh, or the user sees it.

Both phases use the Trainer's example batch. ``step_for`` plans other batch shapes on demand.
"""

import contextlib
from collections.abc import Callable, Hashable
from typing import TypeVar

import jax
import numpy as np
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.fallback import retry_without_optimizations
from jdml.compiler.plan_store import PlanEntry, PlanStore
from jdml.compiler.planning import codec
from jdml.compiler.planning.budget import compute_available_budget
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.loop.baseline import Baseline
from jdml.compiler.planning.loop.run import find_fastest_step
from jdml.compiler.planning.loop.single import needs_trial
from jdml.compiler.planning.loop.stored import StoredPlan, read_stored_plan
from jdml.compiler.planning.loop.training import TrainingSpace, get_chosen_step
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.reports.messages import describe_rewrites
from jdml.compiler.step_plan import Decision, fits_by_estimate, is_in_doubt, is_revisable
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather
from jdml.train.saving.record import Json
from jdml.train.step.jitted import JittedStep
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.plan_messages import describe_layout, describe_memory_search
from jdml.trainer.planning import saved_plan
from jdml.trainer.planning.batch_shapes import compile_with_fallback, plan_step_for_shapes
from jdml.trainer.planning.layout import choose_layout
from jdml.trainer.planning.one_message import describe_one_message
from jdml.trainer.task.task import Task

T = TypeVar("T")

_INFERRED_SPECS = "inferred specs"
"""The variant that ignores the model's annotations, with which the step does not fit."""

_SEEN_MESH = (
    "this mesh depends on uncertain estimates, but stays because the program has read it; to let "
    "jdml check it, read trainer.mesh, specs and abstract_state only after the first step"
)


class StepPlanner:
    """The planner of one task.

    It holds no arrays. Every process must make the same calls, and arrives at the same plans.

    Args:
      task: The program to train.
      trainer_arrays: The Trainer's device arrays, which are not deducted from the memory budget.
      log: Logs a message.
      mesh: The mesh, if it was chosen earlier.

    Attributes:
      current: The step for the example batch; without memory savings until :meth:`finalize`.
      task_without_mesh: The task without what its layout has added.
      is_final: Whether :meth:`finalize` has completed.
      record: The plan as JSON, for checkpoints. Before :meth:`finalize`, the saved plan to try.
      is_mesh_seen: Whether the user has read the mesh in this process, so that it must stay.
      on_new_mesh: Is called if the mesh is revised.
    """

    def __init__(
        self,
        task: Task,
        trainer_arrays: PyTree,
        log: Callable[[str], None],
        mesh: Decision[Mesh] | None = None,
    ) -> None:
        self.current, self._costs = choose_layout(task, trainer_arrays, mesh)
        self.is_final = False
        self.record: Json = {}
        self.is_mesh_seen = False
        self.on_new_mesh: Callable[[Mesh], None] = lambda mesh: None
        self.task_without_mesh = task
        self._is_mesh_open = mesh is None and is_revisable(self.current.plan.mesh)
        self._checked: StoredPlan | None = None  # the plan that settle_mesh has found
        self._entry = PlanEntry()  # the program's place in the compilation cache
        self._log = log
        # Set by finalize, if the task checks memory.
        self._budget: MemoryBudget | None = None
        # Maps a batch's tree structure and leaf shapes to its step.
        self._by_shapes: dict[Hashable, BuiltStep] = {}
        self._are_hosts_compared = False

    @property
    def task(self) -> Task:
        """The program to train."""
        return self.current.task

    def use_saved_plan(self, record: Json) -> None:
        """Offers a checkpoint's plan for reuse; has no effect after :meth:`finalize`."""
        if not self.is_final:
            self.record = record

    def keep_mesh(self) -> None:
        """Makes the current mesh final."""
        self._is_mesh_open = False

    def settle_mesh(self, trainer_arrays: PyTree) -> None:
        """Makes the mesh final. One that is in doubt is first checked by compiling the step."""
        if is_in_doubt(self.current.plan.mesh) and self._may_move():
            # A step that is too large is rejected only in training; the caller may just evaluate.
            with contextlib.suppress(StepTooLargeError):
                self._check_mesh(trainer_arrays)
        self.keep_mesh()

    def refuse_if_too_large(self, trainer_arrays: PyTree) -> None:
        """Compiles a step that fits no mesh by the estimate, and raises if it is too large."""
        if not fits_by_estimate(self.current.plan.mesh):
            self._check_mesh(trainer_arrays)
            self.keep_mesh()

    def _may_move(self) -> bool:
        """Checks whether the mesh is still open in all processes."""
        if not (self._is_mesh_open and self.current.mesh.is_multi_process):
            return self._is_mesh_open
        if any(all_gather(self.is_mesh_seen, "planning the mesh")):
            self.keep_mesh()
            if is_in_doubt(self.current.plan.mesh):
                self._log(_SEEN_MESH)
        return self._is_mesh_open

    @collecting_rarely()
    def _check_mesh(self, trainer_arrays: PyTree) -> None:
        stored = self._find_stored_plan(trainer_arrays)
        if stored:  # The first step will measure it.
            self._checked = stored
            return
        _, self._checked = self._plan_memory(trainer_arrays)
        # Drop the traces, because the first step must read the loss's Python values again.
        self.current = self.current.rebuild(self.current.plan)

    @collecting_rarely()
    def finalize(self, trainer_arrays: PyTree) -> BuiltStep:
        """Plans memory on the first call, and returns the step for the example batch.

        Raises:
          ValueError: the step does not fit under any policy that the user's options allow.
        """
        if not self.is_final:
            built = self.current
            record: Json = {}
            self.task.model_loss.renew_trace()
            # A resumed run already logged this when it was started.
            exchange_lines = [] if self.record else describe_one_message(built)
            for line in exchange_lines:
                self._log(line)
            if self.task.checks_memory:
                built, stored = self._plan_memory(trainer_arrays)
                record = stored.to_record()
            elif needs_trial(self.task.options, built.mesh):
                built, stored = self._compile_unchecked(trainer_arrays)
                record = stored.to_record()
            self.keep_mesh()
            built = codec.with_codec_report(built)
            for line in describe_rewrites(built.plan):
                self._log(line)
            for line in describe_memory_search(built.plan, self._budget):
                self._log(line)
            self.current, self.record, self.is_final = built, record, True
            self._by_shapes[_cache_key(built.task.batch)] = built
        return self.current

    def _plan_memory(self, trainer_arrays: PyTree) -> tuple[BuiltStep, StoredPlan]:
        """Runs the planner's loop; returns the fastest step that fits, and its stored form."""
        self._budget = budget = compute_available_budget(
            self.task.options, self._costs.devices, trainer_arrays, self._log
        )
        is_uncertain = is_in_doubt(self.current.plan.mesh)
        stored = self._find_stored_plan(trainer_arrays)
        task = self.task_without_mesh
        inferred_task = task.replace(annotations_need_too_much_memory=True)

        def move_to(mesh: Decision[Mesh]) -> Baseline[BuiltStep]:
            return Baseline(*choose_layout(task, trainer_arrays, mesh))

        def infer_specs() -> TrainingSpace[BuiltStep]:
            layout = choose_layout(inferred_task, trainer_arrays, self.current.plan.mesh)
            return TrainingSpace(Baseline(*layout), budget, variant=_INFERRED_SPECS)

        first = Baseline(self.current, self._costs)
        choice = find_fastest_step(
            TrainingSpace(first, budget, move_to if self._is_mesh_open else None),
            self._log,
            variants={_INFERRED_SPECS: infer_specs} if self.task.has_annotated_specs else {},
            remembered=stored.remember(budget) if stored else None,
            fallback_reason=self._get_fallback_reason(stored),
        )
        baseline = choice.space.get_baseline(choice.candidate)
        # A restart compares the fingerprint on the final mesh, before it takes another variant.
        program = saved_plan.fingerprint(first.step if choice.space.variant else baseline.step)
        if choice.space.variant == _INFERRED_SPECS:
            self.task_without_mesh = inferred_task
        if baseline is not first:
            self._move(baseline.step.with_fallback_reason(choice.fallback_reason), baseline.costs)
        step = get_chosen_step(choice)
        stored = StoredPlan.from_choice(choice, step.plan.mesh, program)
        # After one compilation, a restart gains nothing unless it would check the mesh early. And
        # another program must not inherit savings that only this one's other arrays have caused.
        has_whole_budget = budget == self.task.options.budget(self._costs.devices)
        if has_whole_budget and choice.num_compilations > (0 if is_uncertain else 1):
            self._entry.save(stored.to_record())
        return step, stored

    def _compile_unchecked(self, trainer_arrays: PyTree) -> tuple[BuiltStep, StoredPlan]:
        """Runs the loop for a step whose memory is not checked, so that it can fall back."""
        stored = self._find_stored_plan(trainer_arrays)
        step, choice = compile_with_fallback(self.current, self._get_fallback_reason(stored))
        stored = StoredPlan.from_choice(
            choice, step.plan.mesh, saved_plan.fingerprint(self.current)
        )
        if choice.num_compilations > 1:
            self._entry.save(stored.to_record())
        return step, stored

    def _find_stored_plan(self, trainer_arrays: PyTree) -> StoredPlan | None:
        """Returns a plan from a checkpoint, ``settle_mesh`` or the cache, and moves to its mesh."""
        program = saved_plan.fingerprint(self.current)
        self._entry = PlanStore(lambda: program).find(self._costs.devices, "trainer")
        from_cache = read_stored_plan(self._entry.record)
        plans = list(filter(None, (read_stored_plan(self.record), self._checked, from_cache)))
        if self._may_move() and plans and self._return_to_stored_mesh(plans[0], trainer_arrays):
            return plans[0]
        return next((plan for plan in plans if saved_plan.matches(plan, program)), None)

    def _get_fallback_reason(self, stored: StoredPlan | None) -> str:
        """Returns the error with optimizations in this run or an earlier one, if there was any."""
        return self.current.plan.is_optimized.reason or (stored.fallback_reason if stored else "")

    def _return_to_stored_mesh(self, stored: StoredPlan, trainer_arrays: PyTree) -> bool:
        """Moves to the mesh of a stored plan, if the loop has chosen it for the same program."""
        mesh = stored.rebuild_mesh(self._costs.devices)
        if mesh is None or mesh.value.shape == self.current.mesh.shape:
            return False
        try:
            step, costs = choose_layout(self.task_without_mesh, trainer_arrays, mesh)
        except ValueError:  # The options or the batch have changed, and rule out that mesh.
            return False
        if not saved_plan.matches(stored, saved_plan.fingerprint(step)):
            return False
        self._move(step, costs)
        self.keep_mesh()
        return True

    def _move(self, step: BuiltStep, costs: TaskCosts) -> None:
        """Continues with the baseline of another layout, and logs what that changes."""
        logged = describe_layout(self.current)
        self.current, self._costs = step, costs
        for line in describe_layout(step):
            if line not in logged:
                self._log(line)
        self.on_new_mesh(step.mesh)

    def step_for(self, batch: PyTree) -> BuiltStep:
        """Returns the step for a global batch, after :meth:`finalize`. Plans each shape once."""
        task = self.task
        # DP-SGD batches have a fixed shape, and a user-defined pipeline has fixed micro-batches.
        if task.options.privacy is not None or task.has_custom_pipeline:
            return self.current
        if (key := _cache_key(batch)) not in self._by_shapes:
            shapes = jax.tree.map(_to_abstract, batch)
            with collecting_rarely():
                if len(self._by_shapes) == 1:  # Check only once, because this retraces the loss.
                    task.model_loss.warn_if_changed("a batch of another shape")
                built = plan_step_for_shapes(
                    self.current, self._costs, shapes, self._budget, self._log
                )
            self._by_shapes[key] = built
        return self._by_shapes[key]

    def fall_back(
        self, error: Exception, state: PyTree, batch: PyTree, call: Callable[[JittedStep], T]
    ) -> T:
        """Calls a batch's step without optimizations, after it has failed to load; or raises."""
        failed = self.step_for(batch)
        if not failed.plan.is_optimized.value:
            raise error

        def retry(reason: str) -> T:
            step = failed.rebuild(failed.plan.without_optimizations()).with_fallback_reason(reason)
            results = call(step.step.jitted)
            self._by_shapes[_cache_key(batch)] = step
            if failed is self.current:
                self.current = step
                if stored := read_stored_plan(self.record):
                    self.record = stored._replace(fallback_reason=reason).to_record()
                    self._entry.save(self.record)
            return results

        return retry_without_optimizations(error, "Trainer", failed.mesh, retry, state)

    def check_hosts(self) -> None:
        """Checks once, before the optimizer state is created, that all processes have this step."""
        if not self._are_hosts_compared:
            self.current.xla_options.check_hosts("Trainer", self.current.lower)
            self._are_hosts_compared = True


def _to_abstract(x: PyTree) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(np.shape(x), jax.numpy.result_type(x))


def _cache_key(batch: PyTree) -> Hashable:
    leaves, structure = jax.tree.flatten(batch)
    return structure, *map(np.shape, leaves)
