"""One call of ``Trainer.fit``: it runs the loop of ``jdml.train`` on the Trainer's own state."""

import contextlib
import dataclasses
from typing import TYPE_CHECKING, Any

import jax

from jdml.train import Checkpointer, NotFiniteError, PoissonSampler, RunResult
from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.privacy.guarantee import PrivacyGuarantee, inherit_guarantee
from jdml.train.running import runs
from jdml.train.running.live_state import LiveState
from jdml.train.running.skips import FLOAT16_ADVICE
from jdml.train.saving.reading import newest_record
from jdml.train.step.compiled import Step
from jdml.trainer.fit.private_runs import check_guarantee, check_sampler, make_run_budget
from jdml.trainer.fit.request import FitRequest
from jdml.trainer.fit.worker_means import HOOK_MESSAGE, WorkerMeans
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.state.held import HeldTrainState
from jdml.trainer.state.lineage import checkpoint_folder
from jdml.trainer.state.overflow import has_float16
from jdml.trainer.state.trainer_state import TrainerState

if TYPE_CHECKING:
    from jdml.islands import Island


class FitRun:
    """A run with its privacy budget, alone or as an island. ``TrainerState`` gives it its state.

    Attributes:
      stop_signal: The signal that has stopped the run before its end, or 0.
    """

    def __init__(self, state: TrainerState, planner: StepPlanner, request: FitRequest) -> None:
        self._state, self._planner, self._request = state, planner, request
        self._folder, self._num_steps = request.folder, request.length.num_steps
        self._budget = make_run_budget(
            planner.task.options.privacy, self._folder, self._num_steps, request.enforce_budget
        )
        groups = self._settings = request.settings(state, planner)
        self._donates = groups.pop("donate", False)
        groups["saving"] = dataclasses.replace(groups["saving"], on_save=state.on_checkpoint_saved)
        self.stop_signal = 0

    def run(self, batches: Any) -> RunResult:
        """Trains, and returns a result with the weights that the Trainer then has."""
        state, task = self._state, self._planner.task
        check_guarantee(
            *self._initial_guarantee(), task.options.privacy, self._budget, self._folder
        )
        check_sampler(batches, task.options.privacy, self._budget)
        try:
            with state.running(self._folder, self._donates):
                result = self._run(batches)
        except NotFiniteError as error:
            if FLOAT16_ADVICE not in str(error) and not task.scales_loss and has_float16(task):
                error.add_note(FLOAT16_ADVICE)
            raise
        assert isinstance(state.held, HeldTrainState)
        self.stop_signal = state.held.live().stop_signal
        if self._budget is not None:
            result = self._settle_budget(self._budget, result)
        weights = result.params, result.model_state
        if self._donates:
            state.finish_donated_run(weights, result.step)
            return result
        params, model_state = state.finish_run(weights, result.step, self._folder)
        return result._replace(params=params, model_state=model_state)

    def _initial_guarantee(self) -> tuple[PrivacyGuarantee, int]:
        """The guarantee of the state with which the run will begin, and its step."""
        held = self._state.held
        if self._state.belongs_to(self._folder):
            return held.guarantee, held.step_number
        if record := newest_record(checkpoint_folder(self._folder)):
            return PrivacyGuarantee.from_record(record), record["step"]
        return inherit_guarantee(held.is_privacy_void), 0

    def _run(self, batches: Any) -> RunResult:
        made = self._state.step_fns(
            self._planner, reuse_current=self._state.belongs_to(self._folder)
        )

        def begin(checkpointer: Checkpointer, key: jax.Array | int) -> tuple[LiveState, list[str]]:
            has_steps = (checkpointer.latest_step() or 0) < self._num_steps
            live, notes = self._state.begin_run(
                self._planner,
                made,
                checkpointer,
                key,
                residual=self._settings["saving"].residual,
                donates=self._donates,
                first_batch_matches=has_steps and self._request.first_batch_matches,
            )
            # The position of weights without a guarantee is that of plain batches.
            if isinstance(batches, PoissonSampler) and self._state.held.is_privacy_void:
                position = batches.state() | {"step": live.number}
                live.position = lambda: position
            return live, notes

        if self._request.island is not None:
            return self._run_as_island(made, begin, batches, self._request.island)
        groups, num_steps = self._settings, self._num_steps
        placer, hook = made.step.placer, groups.get("between")
        takes_means = self._planner.task.has_auto_local_steps and hook is not None
        if takes_means:
            self._state.log(HOOK_MESSAGE)
            groups = groups | {"between": WorkerMeans(made.step).wrap_hook(groups["between"])}
        if (budget := self._budget) is not None:
            groups = groups | {
                "between": budget.wrap_hook(groups.get("between"), placer.check_used_batches)
            }
            if not budget.steps_left:  # the checkpoint becomes the result
                num_steps = newest_record(checkpoint_folder(self._folder)).get("step") or num_steps
        where = batches, self._folder, num_steps
        with placer.allow_waiting() if takes_means else contextlib.nullcontext():
            return runs.run_with_settings(
                made, self._planner.task.params, *where, begin=begin, **groups
            )

    def _run_as_island(
        self, step_fns: Step, begin: runs.StartFn, batches: Any, island: "Island"
    ) -> RunResult:
        from jdml.islands import JobInfo  # which only a run with islands imports
        from jdml.islands.training import run as island_runs

        task, info = self._planner.task, self._request.job_info or JobInfo()
        # With these the island joins its job.
        params, model_state = self._state.copy_weights(self._planner)

        def after_joining(checkpointer: Checkpointer, key: Any) -> tuple[LiveState, list[str]]:
            runs.delete_trainable_arrays((params, model_state), (task.trained, task.model_state))
            return begin(checkpointer, key)

        groups = {name: x for name, x in self._settings.items() if name != "between"}
        groups["has_trained"] = self._state.belongs_to(self._folder)
        groups |= {name: getattr(info, name) for name in ("shared", "about", "files", "pooled")}
        if (budget := self._budget) is not None:
            weight = info.private_weight or groups["monitoring"].tokens_per_step
            groups["private"] = island_runs.Private(weight, budget.join(), budget.wrap_hook)
        groups |= {"island": island, "model_state": model_state, "begin": after_joining}
        return island_runs.run_with(
            step_fns, params, batches, self._folder, self._num_steps, **groups
        )

    def _settle_budget(self, budget: PrivacyBudget, result: RunResult) -> RunResult:
        """A run that has spent its budget is finished, whatever its step."""
        budget.release_unused()
        if budget.steps_left or self._state.held.step_number >= self._num_steps:
            return result
        self._state.log(
            f"the privacy budget, ε = {budget.terms.epsilon:g}, is spent, so the run ends before "
            f"step {self._num_steps}"
        )
        return result._replace(finished=True)
