"""Makes the plans of a task, each when it is first needed, and keeps the steps built from them."""

from collections.abc import Callable, Hashable

import jax
import numpy as np
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.step_plan import Decision
from jdml.runtime.garbage import collecting_rarely
from jdml.train.saving.record import Json
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.plan_messages import describe_memory_search, describe_rewrites
from jdml.trainer.planning import codec, saved_plan
from jdml.trainer.planning.batch_shapes import plan_step_for_shapes
from jdml.trainer.planning.layout import choose_layout
from jdml.trainer.planning.memory import compute_available_budget
from jdml.trainer.planning.memory_plan import build_from_saved_plan, build_within_budget
from jdml.trainer.planning.mesh import plan_to_layout
from jdml.trainer.planning.one_message import describe_one_message
from jdml.trainer.task.task import Task


class StepPlanner:
    """Chooses the layout at once, and how to save memory when the step is first needed.

    It holds no array. Every process makes the same calls, and comes to the same plans.

    Args:
      task: What is trained.
      own: The arrays that the Trainer has on the devices already.
      say: Shows a line.
      mesh: The mesh, if it has been chosen before.

    Attributes:
      current: The step for the example batch. Until :meth:`choose` it saves no memory by itself.
      is_chosen: Whether :meth:`choose` has been called.
      record: The plan as a checkpoint keeps it; until :meth:`choose`, that of an earlier start.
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
        self._log = log
        self._budget: MemoryBudget | None = None
        self._by_shapes: dict[Hashable, BuiltStep] = {}
        self._are_hosts_compared = False

    @property
    def task(self) -> Task:
        """What is trained."""
        return self.current.task

    def use_saved_plan(self, record: Json) -> None:
        """Takes note of the plan that a run has kept, unless the step has been chosen."""
        if not self.is_final:
            self.record = record

    @collecting_rarely()
    def finalize(self, trainer_arrays: PyTree) -> BuiltStep:
        """The step for the example batch, which fits beside the Trainer's ``own`` arrays.

        Raises:
          ValueError: the step does not fit with anything that is left to jdml.
        """
        if not self.is_final:
            built, record = self.current, {}
            self.task.model_loss.renew_trace()
            # A run that goes on has named its exchange at its start.
            on_result = [] if self.record else describe_one_message(built)
            for line in (*on_result, *describe_rewrites(built.plan)):
                self._log(line)
            if self.task.checks_memory:
                program = saved_plan.fingerprint(built)
                built = self._plan_memory(trainer_arrays, program)
                record = saved_plan.as_json(built.plan, program)
            built = codec.with_codec_report(built)
            for line in describe_memory_search(built.plan, self._budget):
                self._log(line)
            self.current, self.record, self.is_final = built, record, True
            self._by_shapes[_cache_key(built.task.batch)] = built
        return self.current

    def _plan_memory(self, trainer_arrays: PyTree, program: str) -> BuiltStep:
        first, costs = self.current, self._costs
        self._budget = budget = compute_available_budget(
            self.task.options, costs.devices, trainer_arrays, self._log
        )
        kept = saved_plan.read_plan(self.record, program, first.plan) if self.record else None
        still_fits = kept and kept.memory and kept.memory.least_budget <= budget.usable
        if kept and still_fits and (built := build_from_saved_plan(first, kept)):
            return built
        layout = plan_to_layout(first.plan)
        return build_within_budget(first, costs, layout, budget, self._log, must_fit=True)

    def step_for(self, batch: PyTree) -> BuiltStep:
        """The step for a global batch, after :meth:`choose`. Each new shape is planned once."""
        task = self.task
        # A private batch always has one shape, and the user's pipeline its own micro-batches.
        if task.options.privacy is not None or task.has_custom_pipeline:
            return self.current
        if (key := _cache_key(batch)) not in self._by_shapes:
            shapes = jax.tree.map(_to_abstract, batch)
            with collecting_rarely():
                if len(self._by_shapes) == 1:  # once, because it takes a trace
                    task.model_loss.warn_if_changed("a batch of another shape")
                built = plan_step_for_shapes(
                    self.current, self._costs, shapes, self._budget, self._log
                )
            self._by_shapes[key] = built
        return self._by_shapes[key]

    def check_hosts(self) -> None:
        """Compares the processes' chosen steps once, before the optimizer's state is created."""
        if not self._are_hosts_compared:
            self.current.check_hosts()
            self._are_hosts_compared = True


def _to_abstract(x: PyTree) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(np.shape(x), jax.numpy.result_type(x))


def _cache_key(batch: PyTree) -> Hashable:
    leaves, structure = jax.tree.flatten(batch)
    return structure, *map(np.shape, leaves)
