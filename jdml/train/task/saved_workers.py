"""Lets a resumed run keep its number of workers, even if a new run would get another.

The number of workers affects the result. A ``TaskPlanner`` plans the training step for one mesh, so
a run that keeps its workers needs its own planner. ``TrainerState`` asks for it before ``fit`` or
``restore``.
"""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.planning import kept_workers
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.sharding_plan import plan_loss
from jdml.compiler.reports.messages import describe_mesh
from jdml.compiler.step_plan import Decision
from jdml.sharding.mesh import WORKERS
from jdml.train.saving.record import Json
from jdml.train.saving.saved_mesh import read_saved_mesh
from jdml.train.task.plan_messages import describe_layout
from jdml.train.task.planner import TaskPlanner


class WorkerPlanners:
    """The planners of new runs, and those of resumed runs with other numbers of workers.

    Attributes:
      new: The planner for new runs.
    """

    def __init__(self, new: TaskPlanner, log: Callable[[str], None]) -> None:
        self.new = new
        self._log = log
        # A number of workers that cannot be kept maps to `new`.
        self._by_num_workers: dict[int, TaskPlanner] = {}

    def for_folder(
        self, folder: Path, saved_plan: Json, step: int | None, arrays: Callable[[], PyTree]
    ) -> TaskPlanner:
        """Returns the planner for the run in a folder, or for a new run there.

        Args:
          folder: The folder of the run's checkpoints.
          saved_plan: The plan in the newest one.
          step: The checkpoint from which the run continues; None is the newest.
          arrays: Returns the Trainer's arrays, which are not deducted from the memory budget.
        """
        planner = self._choose(folder, step, saved_plan, arrays)
        planner.use_saved_plan(saved_plan)
        return planner

    def _choose(
        self, folder: Path, step: int | None, saved_plan: Json, arrays: Callable[[], PyTree]
    ) -> TaskPlanner:
        task = self.new.task
        if not (task.has_workers and kept_workers.plans_workers(task.options)):
            return self.new
        sizes, num_workers = read_saved_mesh(folder, step)
        plan = self.new.plan
        has_same_workers = num_workers == plan.mesh.value.shape[WORKERS]
        # Newly sharding image rows would change the shards in which gradients are compressed.
        suits_run = has_same_workers and not kept_workers.adds_seq_axis(plan, sizes)
        if num_workers is None or suits_run:
            return self.new
        if not jax.sharding.get_abstract_mesh().empty:  # JAX rejects a step on another mesh.
            self._log(kept_workers.describe_not_kept(num_workers, "jax.set_mesh has set the mesh"))
            return self.new
        if num_workers not in self._by_num_workers:
            self._by_num_workers[num_workers] = self._plan(saved_plan, sizes, num_workers, arrays())
        return self._by_num_workers[num_workers]

    def _plan(
        self, saved_plan: Json, sizes: dict[str, int], num_workers: int, arrays: PyTree
    ) -> TaskPlanner:
        """Returns a planner for the saved mesh, or else for another with this many workers.

        If neither works, for lack of devices or memory, it logs why and returns ``self.new``.
        """
        task = self.new.task_without_mesh
        devices = list(task.options.devices or jax.devices())
        obstacle: str | ValueError | None
        obstacle = kept_workers.find_device_obstacle(num_workers, task.options, len(devices))
        rebuild_mesh = functools.partial(
            kept_workers.rebuild_saved_mesh, sizes, task.options, devices, task.batch_size
        )
        search_mesh = functools.partial(self._search_mesh, num_workers, arrays)
        for find_mesh in () if obstacle else (rebuild_mesh, search_mesh):
            try:
                if (mesh := find_mesh()) is None:
                    continue
                planner = TaskPlanner(task, arrays, self._log, mesh)
            except ValueError as error:
                obstacle = error
                continue
            self._log_changes(planner)
            planner.use_saved_plan(saved_plan)
            try:
                planner.finalize(arrays)
            except StepTooLargeError as error:
                obstacle = error
                continue
            return planner
        assert obstacle is not None
        self._log(kept_workers.describe_not_kept(num_workers, obstacle))
        if isinstance(obstacle, StepTooLargeError):  # Another mesh may have been announced.
            self._log(describe_mesh(self.new.plan.mesh))
        return self.new

    def _search_mesh(self, num_workers: int, arrays: PyTree) -> Decision[Mesh]:
        task = self.new.task_without_mesh
        options = dataclasses.replace(task.options, kept_workers=num_workers)
        loss, _ = plan_loss(task.replace(options=options), arrays, None)
        return dataclasses.replace(loss.plan.mesh, reason=kept_workers.describe_kept(num_workers))

    def _log_changes(self, planner: TaskPlanner) -> None:
        logged = describe_layout(self.new.example.program)
        for line in describe_layout(planner.example.program):
            if line not in logged:
                self._log(line)
