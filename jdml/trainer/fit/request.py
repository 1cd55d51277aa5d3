"""Translates the arguments of ``Trainer.fit`` into settings for the loop of ``jdml.train``.

This is where ``fit`` gets its defaults: when to evaluate, when to save, and which checkpoints to
keep. They depend on ``planner.task``, and on the settings that an existing run has stored.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import axes_across_processes
from jdml.train.running.settings import RunKeywords, group_options
from jdml.train.saving.reading import newest_record
from jdml.train.task.planner import TaskPlanner
from jdml.trainer.fit.epochs import RunLength
from jdml.trainer.fit.evaluations import EvaluationCallback
from jdml.trainer.state.lineage import checkpoint_folder, num_checkpoints_to_keep
from jdml.trainer.state.trainer_state import TrainerState

if TYPE_CHECKING:
    from jdml.islands import Island, JobInfo


@dataclasses.dataclass(frozen=True, kw_only=True)
class FitRequest:
    """The validated arguments of ``fit``; see there for the fields that are not listed.

    Attributes:
      settings_folder: The run whose settings are inherited: ``folder``, or the original run after
        ``restore(step=)``.
      runs_user_code: Whether a loader or a hook may change values that the loss reads.
      first_batch_matches: Whether the first batch is known to match the example batch.
      on_evaluation: The user's function, with the Trainer bound as its argument.
      options: The remaining keywords of ``fit``, such as ``save_every``.
    """

    folder: Path
    settings_folder: Path
    runs_user_code: bool
    length: RunLength
    first_batch_matches: bool
    validation: Any
    on_evaluation: Callable[[], Any] | None
    prefix: str
    patience: int
    island: Island | None
    job_info: JobInfo | None
    options: RunKeywords

    def __post_init__(self) -> None:
        if self.job_info is not None and self.island is None:
            raise ValueError("fit: job_info= needs island=, whose store gets it.")
        if self.island is not None and self.settings_folder != self.folder:
            raise ValueError(
                "fit: an island takes its step from its job, and cannot continue from "
                "restore(step=). To start a job from those weights, use load(folder, step=)."
            )

    def settings(self, state: TrainerState, planner: TaskPlanner) -> dict[str, Any]:
        """Returns the keyword arguments for ``run_with_settings``.

        The user's options override the defaults, and are then grouped into settings objects such as
        ``"saving"`` and ``"evaluation"``, to which the Trainer's own fields are added. With
        validation data, this also plans the training step, to check validation's memory.

        Raises:
          ValueError: the options do not work together, or the validation does not fit the devices.
        """
        validation = (
            None
            if self.validation is None
            else state.inference(planner).evaluate.validation(self.validation)
        )
        evaluations = EvaluationCallback(
            state, validation, self.on_evaluation, self.prefix, self.runs_user_code
        )
        defaults: RunKeywords = {
            "key": state.key,
            "keep": num_checkpoints_to_keep(self.settings_folder),
        }
        defaults["keep_every"] = newest_record(checkpoint_folder(self.settings_folder)).get(
            "keep_every"
        )
        if validation is not None or self.on_evaluation is not None:
            defaults |= {"evaluate": evaluations, "eval_every": self.length.eval_every}
        options = defaults | self.options
        if self.patience and options.get("best") is None:
            options["best"] = f"{self.prefix}loss"
            state.log(f"patience= watches {options['best']}; pass best= for another metric")
        if self.length.epochs:
            options["of_step"] = self._step_metrics
        best = options.get("best")
        if best == f"{self.prefix}loss":
            options.setdefault("best_mode", "min")
        # This recomputes the metric `best` for a saved model.
        recheck = evaluations.get_recheck_fn(best) if best else None
        groups = group_options("fit", options)
        # A changed epoch length must not move the end of a private run (fixed by its budget) or of
        # an island (fixed by its job).
        if planner.task.options.privacy is None and self.island is None:
            groups["saving"] = dataclasses.replace(groups["saving"], epochs=self.length.epochs)
        by_clock = self._saves_by_clock(planner)
        if by_clock:
            groups["saving"] = dataclasses.replace(groups["saving"], every=0, by_clock=True)
        groups["evaluation"] = dataclasses.replace(
            groups["evaluation"],
            patience=self.patience,
            recheck=recheck,
            saves_with_best=bool(self.patience or self.length.epochs or by_clock),
        )
        if planner.task.has_rounds:
            groups = self._align_with_rounds(groups, planner)
        if validation is not None:
            state.plan_for_training(planner)  # The validation's memory plan depends on the step's.
            validation.check_memory()
        return groups

    def with_counted_axes(self, settings: dict[str, Any], planner: TaskPlanner) -> dict[str, Any]:
        """Adds the default of ``counted_axes``, which needs the final mesh."""
        if "counted_axes" in self.options:
            return settings
        axes = _counted_axes(planner)
        monitoring = dataclasses.replace(settings["monitoring"], counted_axes=axes)
        return settings | {"monitoring": monitoring}

    def _align_with_rounds(self, groups: dict[str, Any], planner: TaskPlanner) -> dict[str, Any]:
        """Delays default evaluations and checkpoints until the workers finish their round.

        An interval that the user has set is kept, with a message if it falls inside a round.
        """
        # A delayed checkpoint means more repeated steps after a crash, which cost a private run
        # part of its budget. Islands have their own rounds.
        can_wait = planner.task.options.privacy is None and self.island is None
        default = "wait" if can_wait else "take"  # "take" saves or evaluates without delay.
        return groups | {
            name: dataclasses.replace(groups[name], in_round="log" if is_given else default)
            for name, is_given in (
                ("evaluation", "eval_every" in self.options),
                ("saving", "save_every" in self.options),
            )
        }

    def _saves_by_clock(self, planner: TaskPlanner) -> bool:
        """Checks whether checkpoints are scheduled by time, the default without ``save_every``.

        They are scheduled by step if their timing can affect the result: when a run rolls back
        after a NaN, spends privacy budget on repeated steps, or uploads steps as an island.
        """
        return not (
            "save_every" in self.options
            or self.options.get("if_not_finite") == "back"
            or planner.task.options.privacy is not None
            or self.island is not None
        )

    def _step_metrics(self, step: int) -> Mapping[str, float]:
        """Returns the epoch of a step, and the values of the user's ``of_step``, for the log."""
        assert self.length.epochs is not None
        given = self.options.get("of_step")
        epoch = self.length.epochs.epoch_at(step)
        return {"epoch": epoch, **(given(step) if given else {})}


def _counted_axes(planner: TaskPlanner) -> list[str]:
    """Returns the mesh axes whose sent bytes are logged in addition to the worker axis.

    With workers, these are only the axes that span processes.
    """
    mesh = planner.mesh
    if planner.task.has_workers:
        return [axis for axis in axes_across_processes(mesh) if axis != WORKERS]
    return [axis for axis, size in mesh.shape.items() if size > 1]
