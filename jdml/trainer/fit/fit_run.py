"""Runs one call of ``Trainer.fit``, using the training loop of ``jdml.train``.

``FitRun`` connects that loop to the Trainer's state. With ``island=``, it uses the loop of
``jdml.islands`` instead, in which independent jobs train one model through a shared store.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import jax

from jdml.step.call.nans import FLOAT16_ADVICE
from jdml.train import Checkpointer, NotFiniteError, RunResult, Step
from jdml.train.privacy.guarantee import PrivacyGuarantee, inherit_guarantee
from jdml.train.privacy.ledger import RunFolders
from jdml.train.privacy.resuming import check_ledger
from jdml.train.running import runs
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.result import replace_fields
from jdml.train.saving.reading import newest_record
from jdml.train.task.planner import TaskPlanner
from jdml.trainer.fit.private_runs import check_sampler
from jdml.trainer.fit.request import FitRequest
from jdml.trainer.fit.worker_means import HOOK_MESSAGE, WorkerMeans
from jdml.trainer.state import objectives
from jdml.trainer.state.held import HeldTrainState
from jdml.trainer.state.lineage import checkpoint_folder
from jdml.trainer.state.overflow import has_float16
from jdml.trainer.state.trainer_state import TrainerState

if TYPE_CHECKING:
    from jdml.islands import Island


class FitRun:
    """One training run, which advances the given ``TrainerState``.

    ``planner`` supplies the training step, and ``request`` holds the arguments of ``fit``.

    Attributes:
      stop_signal: The signal that has stopped the run before its end, or 0.
    """

    def __init__(self, state: TrainerState, planner: TaskPlanner, request: FitRequest) -> None:
        self._state, self._planner, self._request = state, planner, request
        self._folder, self._num_steps = request.folder, request.length.num_steps
        privacy = planner.task.options.privacy
        # Refuse a run that would break the differential privacy of the weights or of the folder.
        guarantee, step = self._initial_guarantee()
        guarantee.check_continuation("fit", self._folder, step, privacy)
        guarantee.warn_if_void("fit", step)
        check_ledger("fit", RunFolders.of_run(self._folder), privacy)
        settings = self._settings = request.settings(state, planner)
        self._donates = settings.pop("donate", False)
        settings["saving"] = dataclasses.replace(
            settings["saving"],
            find_changes=self._find_changes,
            count_model_reads=lambda: state.num_reads,
            on_save=state.on_checkpoint_saved,
        )
        self.stop_signal = 0

    def run(self, batches: Any) -> RunResult:
        """Trains, and returns a result that holds the Trainer's final weights."""
        state, task = self._state, self._planner.task
        if isinstance(batches, ResumableLoader):
            batches.counts_epochs = self._request.length.epochs is not None
        check_sampler(batches, task.options.privacy)
        try:
            with state.running(self._folder, self._donates):
                result = self._run(batches)
        except NotFiniteError as error:
            if FLOAT16_ADVICE not in str(error) and not task.scales_loss and has_float16(task):
                error.add_note(FLOAT16_ADVICE)
            raise
        assert isinstance(state.held, HeldTrainState)
        self.stop_signal = state.held.live().stop_signal
        state.announce_converted_model()  # A message for users of schedule-free optimizers.
        weights = result.params, result.model_state
        if self._donates:
            state.finish_donated_run(weights, result.step)
            return result
        params, model_state = state.finish_run(weights, result.step, self._folder)
        return replace_fields(result, params=params, model_state=model_state)

    def _find_changes(self, record: Mapping[str, Any]) -> list[str]:
        """Names the loss or the optimizer, if a checkpoint's run has never had it."""
        held = self._state.held
        assert isinstance(held, HeldTrainState)
        return objectives.find_changes(objectives.get_objectives(record), held.objective)

    def _initial_guarantee(self) -> tuple[PrivacyGuarantee, int]:
        """Returns the privacy guarantee and the step of the state that the run will start from."""
        held = self._state.held
        if self._state.belongs_to(self._folder):
            return held.guarantee, held.step_number
        if record := newest_record(checkpoint_folder(self._folder)):
            return PrivacyGuarantee.from_record(record), record["step"]
        return inherit_guarantee(held.is_privacy_void), 0

    def _run(self, batches: Any) -> RunResult:
        """Runs the training loop, which calls ``begin`` to get its initial or restored state.

        The setting ``between`` is the user's hook between steps. If ``local_steps="auto"`` has
        given each data-parallel replica its own metrics and model state, the hook gets their means.
        """
        step_fns = self._state.step_fns(
            self._planner, reuse_current=self._state.belongs_to(self._folder)
        )
        self._settings = self._request.with_counted_axes(self._settings, self._planner)

        def begin(checkpointer: Checkpointer, key: jax.Array | int) -> tuple[LiveState, list[str]]:
            has_steps = (checkpointer.latest_step() or 0) < self._num_steps
            return self._state.begin_run(
                self._planner,
                step_fns,
                checkpointer,
                key,
                residual=self._settings["saving"].residual,
                donates=self._donates,
                first_batch_matches=has_steps and self._request.first_batch_matches,
            )

        if self._request.island is not None:
            return self._run_as_island(step_fns, begin, batches, self._request.island)
        settings, num_steps = self._settings, self._num_steps
        placer, hook = step_fns.step.placer, settings.get("between")
        averages_for_hook = self._planner.task.has_auto_local_steps and hook is not None
        if averages_for_hook:
            self._state.log(HOOK_MESSAGE)
            settings = settings | {
                "between": WorkerMeans(step_fns.step).wrap_hook(settings["between"])
            }
        args = batches, self._folder, num_steps
        with placer.allow_waiting() if averages_for_hook else contextlib.nullcontext():
            return runs.run_with_settings(
                step_fns, self._planner.task.params, *args, begin=begin, **settings
            )

    def _run_as_island(
        self, step_fns: Step, begin: runs.StartFn, batches: Any, island: Island
    ) -> RunResult:
        from jdml.islands import JobInfo  # Imported lazily, as most runs do not need it.
        from jdml.islands.training import run as island_runs

        task = self._planner.task
        # The island needs a copy of the weights to join its job, and frees the copy afterwards.
        params, model_state = self._state.copy_weights(self._planner)

        def after_joining(checkpointer: Checkpointer, key: Any) -> tuple[LiveState, list[str]]:
            runs.delete_trainable_arrays((params, model_state), (task.trained, task.model_state))
            return begin(checkpointer, key)

        settings = {name: x for name, x in self._settings.items() if name != "between"}
        settings["has_trained"] = self._state.belongs_to(self._folder)
        settings["info"] = self._request.job_info or JobInfo()
        settings |= {"island": island, "model_state": model_state, "begin": after_joining}
        return island_runs.run_with(
            step_fns, params, batches, self._folder, self._num_steps, **settings
        )
