"""Finds the planner with which the run in a folder goes on; a run keeps the rules of its start."""

import functools
from collections.abc import Callable
from pathlib import Path

import jax

from jdml._checks import abridged
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import Json
from jdml.trainer.planning.pipeline import check_stage_boundaries
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.state.lineage import checkpoint_folder
from jdml.trainer.task.make import as_in_0_4, as_in_0_5, find_unsaved_adapters
from jdml.trainer.task.task import STEP_RULES, Task, rules_of


class RunPlanners:
    """The planner of new runs, and those for older runs, which are made when they are needed."""

    def __init__(self, new: StepPlanner, log: Callable[[str], None]) -> None:
        self.new, self._log = new, log
        self._of_0_4 = functools.cache(self._as_in_0_4)
        self._of_0_5 = functools.cache(self._as_in_0_5)

    def for_folder(self, folder: Path) -> StepPlanner:
        """The planner for the run in a folder, or for a new run there.

        Raises:
          ValueError: the run cannot go on with this task.
        """
        record, task = newest_record(checkpoint_folder(folder)), self.new.task
        _check_compatible(task, record, folder)
        if (version := rules_of(record)) > STEP_RULES:
            raise ValueError(f"Trainer: jdml {record['jdml']} has begun this run; upgrade to it.")
        task.model_loss.check_resumable(record.get("leaves", ()))
        # The add_lora of 0.4 reached fewer layers. A new adapter adds nothing while it is frozen.
        adapters = find_unsaved_adapters(task, record.get("leaves", ()))
        if version == 1 and (adapters or self._differs_from_0_4):
            planner = self._of_0_4(adapters)
        elif version <= 2 and self._kept_from_0_5:
            planner = self._of_0_5()
        else:
            planner = self.new
        planner.use_saved_plan(record.get("plan", {}))
        return planner

    @property
    def _differs_from_0_4(self) -> bool:
        task, effects = self.new.task, self.new.task.effects
        has_other_loss = task.options.ema or effects.written or effects.widened
        return bool(has_other_loss or self._has_given_parts or task.masks.depends_on_short_paths)

    @property
    def _has_given_parts(self) -> bool:
        """Whether the user has asked for micro-batches; jdml's own never change a result."""
        task, pipeline = self.new.task, self.new.current.plan.stages.value
        has_stages = pipeline is not None and task.options.mesh is not None
        return (has_stages or task.accumulate > 1) and not task.options.loss_per_part

    @property
    def _kept_from_0_5(self) -> list[str]:
        """What a new run of this task would do differently, in words."""
        task, kept = self.new.task, []
        if task.workers_share_loss:
            kept.append("each worker has a loss of its own, on its part of the batch")
        if self.new.current.sends_one_message:
            kept.append("the exchange has two phases")
        if task.has_auto_local_steps:
            kept.append(
                "the workers wait for each other in every step, unless you pass local_steps=True"
            )
        if task.has_rounds:
            kept.append("evaluations and checkpoints do not wait for the end of a round")
        return kept

    def _as_in_0_5(self) -> StepPlanner:
        self._log(f"this run goes on as it has begun: {'; '.join(self._kept_from_0_5)}")
        return StepPlanner(as_in_0_5(self.new.task), (), self._log, self.new.current.plan.mesh)

    def _as_in_0_4(self, new_adapters: frozenset[str]) -> StepPlanner:
        self._log("this run goes on by the rules of jdml 0.4, under which it has begun")
        if new_adapters:
            self._log(
                f"it has begun without {abridged(sorted(new_adapters), 3)}, which stay frozen"
            )
        task = as_in_0_4(self.new.task, new_adapters, whole_batch=not self._has_given_parts)
        return StepPlanner(task, (), self._log, self.new.current.plan.mesh)


def _check_compatible(task: Task, record: Json, folder: Path) -> None:
    """Refuses a run that differs in having a moving average, in its adapters or in its stages."""
    had_average = any(x.startswith("model_state/average") for x in record.get("leaves", ()))
    has_average = any(x.startswith("average") for x, _ in leaves_with_paths(task.model_state))
    # A step without any model state just leaves the saved one out.
    if record and had_average != has_average and jax.tree.leaves(task.model_state):
        raise ValueError(
            f"Trainer: the run in {folder} has begun {'with' if had_average else 'without'} "
            "ema=, and can only go on so. To change that, restore it as it began, and give its "
            "model to a new Trainer with another folder."
        )
    for path, saved in record.get("adapters", {}).items():
        if (given := task.model_loss.structure.adapters.get(path, saved)) != saved:
            raise ValueError(
                f"Trainer: the run in {folder} has adapters with {saved}, but the model's "
                f"have {given}. Give add_lora the run's values, or use another folder."
            )
    check_stage_boundaries(task, record.get("stage_layers", ()), f"the run in {folder}")
