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
from jdml.trainer.build.step import BuiltStep
from jdml.trainer.choose import codec, kept_plan
from jdml.trainer.choose.layout import choose_layout
from jdml.trainer.choose.memory import left_beside_others
from jdml.trainer.choose.mesh import planned_layout
from jdml.trainer.choose.one_message import lines_on_one_message
from jdml.trainer.choose.other_batches import step_for_shapes
from jdml.trainer.choose.within_memory import with_kept_plan, with_searched_plan
from jdml.trainer.lines import lines_on_memory_search, lines_on_rewrites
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
        own: PyTree,
        say: Callable[[str], None],
        mesh: Decision[Mesh] | None = None,
    ) -> None:
        self.current, self._costs = choose_layout(task, own, mesh)
        self.is_chosen = False
        self.record: Json = {}
        self._say = say
        self._budget: MemoryBudget | None = None
        self._by_shapes: dict[Hashable, BuiltStep] = {}
        self._are_hosts_compared = False

    @property
    def task(self) -> Task:
        """What is trained."""
        return self.current.task

    def offer(self, record: Json) -> None:
        """Takes note of the plan that a run has kept, unless the step has been chosen."""
        if not self.is_chosen:
            self.record = record

    @collecting_rarely()
    def choose(self, own: PyTree) -> BuiltStep:
        """The step for the example batch, which fits beside the Trainer's ``own`` arrays.

        Raises:
          ValueError: the step does not fit with anything that is left to jdml.
        """
        if not self.is_chosen:
            built, record = self.current, {}
            self.task.model_loss.renew_trace()
            # A run that goes on has named its exchange at its start.
            on_result = [] if self.record else lines_on_one_message(built)
            for line in (*on_result, *lines_on_rewrites(built.plan)):
                self._say(line)
            if self.task.checks_memory:
                program = kept_plan.fingerprint(built)
                built = self._within_memory(own, program)
                record = kept_plan.as_json(built.plan, program)
            built = codec.with_gathered_weights(built)
            for line in lines_on_memory_search(built.plan, self._budget):
                self._say(line)
            self.current, self.record, self.is_chosen = built, record, True
            self._by_shapes[_key_of(built.task.batch)] = built
        return self.current

    def _within_memory(self, own: PyTree, program: str) -> BuiltStep:
        first, costs = self.current, self._costs
        self._budget = budget = left_beside_others(self.task.options, costs.devices, own, self._say)
        kept = kept_plan.plan_in(self.record, program, first.plan) if self.record else None
        still_fits = kept and kept.memory and kept.memory.least_budget <= budget.usable
        if kept and still_fits and (built := with_kept_plan(first, kept)):
            return built
        layout = planned_layout(first.plan)
        return with_searched_plan(first, costs, layout, budget, self._say, may_refuse=True)

    def step_for(self, batch: PyTree) -> BuiltStep:
        """The step for a global batch, after :meth:`choose`. Each new shape is planned once."""
        task = self.task
        # A private batch always has one shape, and the user's pipeline its own micro-batches.
        if task.options.privacy is not None or task.has_own_pipeline:
            return self.current
        if (key := _key_of(batch)) not in self._by_shapes:
            shapes = jax.tree.map(_shape_of, batch)
            with collecting_rarely():
                if len(self._by_shapes) == 1:  # once, because it takes a trace
                    task.model_loss.warn_if_changed("a batch of another shape")
                built = step_for_shapes(self.current, self._costs, shapes, self._budget, self._say)
            self._by_shapes[key] = built
        return self._by_shapes[key]

    def check_hosts(self) -> None:
        """Compares the processes' chosen steps once, before the optimizer's state is created."""
        if not self._are_hosts_compared:
            self.current.check_hosts()
            self._are_hosts_compared = True


def _shape_of(x: PyTree) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(np.shape(x), jax.numpy.result_type(x))


def _key_of(batch: PyTree) -> Hashable:
    leaves, structure = jax.tree.flatten(batch)
    return structure, *map(np.shape, leaves)
