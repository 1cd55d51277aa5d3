"""The one training state of a ``Trainer``: ``step`` and ``fit`` advance it, and all else reads it.

``restore``, ``load`` and a ``fit`` in another run's folder replace it (:mod:`.successors`).
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather
from jdml.runtime.warn import warn_once_per_job
from jdml.train import Checkpointer
from jdml.train.monitor.progress import log_if_slow
from jdml.train.running import recovery
from jdml.train.running.history import StepHistory
from jdml.train.running.live_state import LiveState
from jdml.train.saving.reading import newest_record
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.step.compiled import Init, Step
from jdml.train.step.loss.gradients import Metrics
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.debug.nan_search import NanSearch
from jdml.trainer.fit.private_runs import check_not_private
from jdml.trainer.inference.evaluator import InferencePrograms
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.state import lineage, rewinding, transitions
from jdml.trainer.state.held import HeldTrainState, HeldWeights, map_unfrozen
from jdml.trainer.state.lineage import CheckpointLineage, checkpoint_folder
from jdml.trainer.state.old_runs import RunPlanners
from jdml.trainer.task.batches import BatchReader
from jdml.trainer.task.loss import Weights
from jdml.trainer.task.task import Task
from jdml.trainer.weights.loading import frozen
from jdml.trainer.weights.loading.loader import LoadOptions


class TrainerState:
    """Owns the arrays of a ``Trainer``. No other class assigns the training state.

    The state is exchanged by one assignment, once its successor is whole. If a run replaces it, the
    former state waits on the host until that run has a checkpoint.

    Args:
      first: The first weights.
      reader: Reads the user's batches.
      key: The key of a new training state.
      say: Shows a line.

    Attributes:
      history: The last steps, for ``find_nan``; None if they are not kept.
    """

    def __init__(
        self,
        initial: HeldWeights,
        reader: BatchReader,
        key: jax.Array | int,
        log: Callable[[str], None],
    ) -> None:
        self._held: HeldWeights | HeldTrainState = initial
        self._previous: HeldWeights | HeldTrainState | None = None
        self._weights_override: Weights | None = None
        self._run_checkpointer: Checkpointer | None = None  # that of the fit that is going on
        self._run_start_step = 0  # with which that run has begun
        self._compile_seconds = 0.0
        self._reader, self.key, self.log = reader, key, log
        self._planners = RunPlanners(initial.planner, log)
        self._inferences = functools.cache(lambda planner: InferencePrograms(planner, reader, log))
        is_private = self.task.options.privacy is not None  # its noise cannot be repeated
        self.history = None if is_private else StepHistory(lambda step, *xs: NanSearch(step)(*xs))

    # Reading the state

    @property
    def held(self) -> HeldWeights | HeldTrainState:
        """The present state."""
        return self._held

    @property
    def planner(self) -> StepPlanner:
        """The planner of the present state."""
        return self._held.planner

    @property
    def task(self) -> Task:
        """The task of the present state."""
        return self.planner.task

    def inference(self, planner: StepPlanner | None = None) -> InferencePrograms:
        """What evaluates and predicts for a planner's task, by default the present one."""
        return self._inferences(planner or self.planner)

    def weights(self, planner: StepPlanner | None = None) -> Weights:
        """The present weights, in a planner's form if given; the next step may delete them."""
        weights = self._weights_override or self._held.weights()
        return transitions.convert_weights(planner or self.planner, self._held, weights)

    def copy_weights(self, planner: StepPlanner | None = None) -> Weights:
        """The present weights, with copies of those that the next step would delete."""
        return map_unfrozen(jnp.copy, self.weights(planner), (planner or self.planner).task)

    @contextlib.contextmanager
    def override_weights(self, weights: Weights) -> Iterator[None]:
        """Readers get what a run evaluates: its workers' mean, or its islands' model."""
        self._weights_override = weights
        try:
            yield
        finally:
            self._weights_override = None

    def belongs_to(self, folder: Path) -> bool:
        """Whether the state has trained on from the newest checkpoint of the run in a folder."""
        held = self._held
        return isinstance(held, HeldTrainState) and held.lineage.continues(
            checkpoint_folder(folder)
        )

    def origin_for(self, folder: Path) -> rewinding.RewindOrigin | None:
        """The checkpoint to which the state was rewound, if a run in this folder starts from it.

        Raises:
          ValueError: the folder holds the original run, or any other.
        """
        held = self._held
        if not isinstance(held, HeldTrainState) or held.lineage.origin is None:
            return None
        held.lineage.protect_other_runs("fit", checkpoint_folder(folder))
        return None if newest_record(checkpoint_folder(folder)) else held.lineage.origin

    def check_not_fitting(self, method: str) -> None:
        """Raises ``RuntimeError`` if a hook or a loader of ``fit`` has called the method."""
        if self._run_checkpointer is not None:
            raise RuntimeError(
                f"{method}: fit is running, and only it may change the state. Its hooks and "
                "batches can use model, evaluate, predict, export and save."
            )

    # Its step

    def planner_for(self, folder: Path) -> StepPlanner:
        """The planner with which the run in a folder begins or goes on."""
        return self._planners.for_folder(folder)

    @collecting_rarely()
    def retrace_if_changed(self, retrace: Callable[[Task], Task]) -> None:
        """Plans the next runs again if the loss reads a value that has changed since its trace."""
        planner = self._planners.new
        loss = planner.task.model_loss
        has_evaluated = self._inferences.cache_info().currsize > 0
        is_unused = isinstance(self._held, HeldWeights) and not (planner.is_final or has_evaluated)
        if is_unused and loss.closes_over_arrays:  # the first step traces it anyway
            return
        if any(all_gather(loss.has_changed(), "comparing the loss with its trace")):
            self.log("loss_fn reads a value that has changed, so it is traced and compiled again")
            mesh = planner.current.plan.mesh
            new = StepPlanner(retrace(planner.task), self._held.arrays, self.log, mesh)
            self._planners = RunPlanners(new, self.log)
            self._inferences.cache_clear()

    @property
    def planned_step(self) -> BuiltStep:
        """The step for the example batch."""
        with self._count_compile_time():
            return self.planner.finalize(self._held.arrays)

    def plan_for_training(self, planner: StepPlanner) -> BuiltStep:
        """A planner's step, with the memory counted that the user's own copy of the model keeps."""
        if isinstance(self._held, HeldWeights):
            self._held.shard_user_arrays()
        with self._count_compile_time():
            chosen = planner.finalize(self._held.arrays)
        planner.check_hosts()
        return chosen

    def step_fns(self, planner: StepPlanner, reuse_current: bool = False) -> Step:
        """``(init_state, step)`` for a successor, or with ``is_own`` those of the present state.

        A successor gets a fork of the step, because a step holds the frozen weights.
        """
        chosen, held = self.plan_for_training(planner), self._held
        if isinstance(held, HeldTrainState) and held.planner is planner:
            return (
                Step(Init(held.step.program, held.step), held.step)
                if reuse_current
                else held.step.fork()
            )
        return chosen.step.fork(lambda batch: planner.step_for(batch).step.jitted)

    @contextlib.contextmanager
    def _compile_in_background(self, planner: StepPlanner, is_needed: bool) -> Iterator[None]:
        """A second thread compiles the step while the block creates or reads the first state."""
        chosen, held = self.plan_for_training(planner), self._held
        # Processes with GPUs tune their kernels together, so they must compile in the same order.
        if (
            not is_needed
            or isinstance(held, HeldTrainState)
            or held.is_placed
            or jax.process_count() > 1
        ):
            yield
            return
        with ThreadPoolExecutor(1) as thread:
            # The step is lowered in this thread, because JAX's contexts hold only here.
            with self._count_compile_time(), log_if_slow(self.log, "tracing the step"):
                compiled = thread.submit(chosen.lower().compile)
            yield
            with self._count_compile_time(), log_if_slow(self.log, "compiling the step"):
                compiled.result()

    @contextlib.contextmanager
    def _count_compile_time(self) -> Iterator[None]:
        """Counts the time of a block as that of the compiler, which the next run shows."""
        started, before = time.perf_counter(), self._compile_seconds
        yield
        self._compile_seconds = before + time.perf_counter() - started

    # The methods of a user's own loop

    def step(self, batch: PyTree) -> Metrics:
        """Takes one step."""
        self.check_not_fitting("step")
        if isinstance(self._held, HeldWeights):
            # The example's program may never run.
            with self._compile_in_background(self.planner, self._reader.matches_example(batch)):
                self._ensure_train_state()
        training = self._ensure_train_state()
        if training.step_number == training.lineage.best_step:
            self.log(
                f"training goes on from the best weights, of step {training.step_number}, with a new "
                "state of the optimizer; restore() gives the run's last state instead"
            )
        if training.step_number == training.guarantee.last_step:
            warn_once_per_job(
                "step: this is the state of a private run, but this Trainer has no privacy=, so "
                "the step voids the guarantee. To keep it, restore the run with its privacy=."
            )
        return training.take_step(batch, self.history)

    def save(self, folder: Path) -> None:
        """Saves the state where ``fit`` would."""
        training = self._ensure_train_state()
        training.check_not_lost()
        training.step.placer.check_used_batches()  # a hook may call this between two rounds
        if (
            self._run_checkpointer is not None
            and self._run_checkpointer.folder == checkpoint_folder(folder)
        ):
            lineage.save(self._run_checkpointer, training.live(), training.lineage, self.log)
            return
        training.lineage.protect_other_runs("save", checkpoint_folder(folder))
        if self.task.options.privacy is None:
            check_not_private("save", folder)
        with lineage.open_for_saving(
            folder, training.step_number, training.lineage, self.log
        ) as opened:
            opened.about_model = training.model_metadata
            lineage.save(opened, training.live(), training.lineage, self.log)
            self._save_frozen(opened)

    def load(self, options: LoadOptions) -> None:
        """Replaces the state with the weights of a source, at step 0."""
        self.check_not_fitting("load")
        self._held, lines = transitions.from_source(self._held, self._planners.new, options)
        for line in lines:
            self.log(line)

    def restore(self, folder: Path, missing_ok: bool, step: int | None = None) -> None:
        """Replaces the state with a checkpoint of a run, by default the newest."""
        self.check_not_fitting("restore")
        with Checkpointer(checkpoint_folder(folder), read_only=True) as checkpointer:
            if checkpointer.latest_step() is None:
                if missing_ok:
                    return
                raise FileNotFoundError(
                    f"Trainer: {folder} holds no checkpoint to go on from. restore() takes a run's "
                    "folder, and step= for an earlier checkpoint; for the weights of its best/ or "
                    "of an export, use load()."
                )
            if step is not None:
                rewinding.check_step(checkpointer, step, self.task.options.privacy is not None)
            planner = self.planner_for(folder)
            self._held, notes = transitions.from_checkpoint(
                self._held, planner, self.step_fns(planner), checkpointer, self.key, number=step
            )
        for note in notes:
            self.log(note)

    def _ensure_train_state(self) -> HeldTrainState:
        if isinstance(held := self._held, HeldTrainState):
            return held
        if held.step_number:
            raise ValueError(
                "Trainer: fit(donate=True) has freed the optimizer's state. Call restore() with "
                "the run's folder before step() or save()."
            )
        made = self.step_fns(held.planner)  # refuses a step that does not fit
        new = transitions.from_weights(
            held, held.planner, made, self.weights(), self.key, CheckpointLineage()
        )
        self._held = new
        return new

    def _save_frozen(self, checkpointer: Checkpointer) -> None:
        """Gives a run the frozen weights that were loaded, unless it has them."""
        if loaded := self._held.loaded_frozen:
            step = self._ensure_train_state().step
            params = step.with_frozen(step.abstract_state.params)
            frozen.save(checkpointer.folder.parent, params, loaded)

    # A run of ``fit``

    def begin_run(
        self,
        planner: StepPlanner,
        step_fns: Step,
        checkpointer: Checkpointer,
        key: jax.Array | int,
        *,
        residual: ResidualPolicy,
        donates: bool,
        first_batch_matches: bool,
    ) -> tuple[LiveState, list[str]]:
        """Takes the state with which a run begins: the present one, a new one, or its checkpoint's.

        Args:
          planner, made: The run's planner, and its result of :meth:`step_fns`.
          checkpointer, key: Those of the run.
          residual: As for ``run``.
          donates: Whether nothing is kept that the run does not need.
          begins_like_example: Whether it has steps to take, and a first batch like the example.

        Returns:
          The state, and notes on what the script has changed.
        """
        held, notes = self._held, list[str]()
        if isinstance(held, HeldWeights):
            held.is_donated = donates
        if donates:
            self.history = None  # which would keep batches and a copy of the state
        read = functools.partial(
            transitions.from_checkpoint, held, planner, step_fns, checkpointer, key
        )
        folder = checkpointer.folder.parent
        if self.belongs_to(folder) and isinstance(held, HeldTrainState) and not held.is_lost:
            if origin := self.origin_for(folder):
                self.log(f"this run continues from step {origin.step} of {origin.folder}")
                rewinding.copy_log(origin, folder)
                self._save_frozen(checkpointer)
            checkpointer.about_model = held.model_metadata
            checkpointer.track(held.step, key=key)
            # Steps that the folder lacks, those of step() or of a failed save, are saved first.
            lineage.save(checkpointer, held.live(), held.lineage, self.log)
            # The step of a changed loss may lay the state out differently.
            if residual == "reset" or held.step is not step_fns.step:
                self._held, notes = read(residual)
        elif checkpointer.latest_step() is None:
            checkpointer.check_room(planner.current.abstract)
            with self._compile_in_background(planner, first_batch_matches):
                new = self._new_run(planner, step_fns, checkpointer, key)
            held.offload()
            self._previous, self._held = held, new
        else:
            with self._compile_in_background(planner, first_batch_matches):
                resumed, notes = read(residual, compares_initial=True)
            # Untrained weights are nothing to return to, once a checkpoint has been read.
            if isinstance(held, HeldTrainState):
                self._previous = held
                if held.lineage.origin is None:  # otherwise a script that rewinds was run again
                    notes.append(_describe_replaced_state(held, resumed.step_number))
            self._held = resumed
        self._previous = None if donates else self._previous
        training = self._ensure_train_state()
        self._run_start_step, self._run_checkpointer = training.step_number, checkpointer
        checkpointer.about_model = training.model_metadata
        self._save_frozen(checkpointer)
        live = training.for_training(self.history)
        live.seconds_waited, self._compile_seconds = self._compile_seconds, 0.0
        return live, notes

    def _new_run(
        self, planner: StepPlanner, step_fns: Step, checkpointer: Checkpointer, key: jax.Array | int
    ) -> HeldTrainState:
        if number := self._held.step_number:
            self.log(f"this new run starts from the weights of step {number}, at its step 0")
        params, model_state = weights = self.weights(planner)
        past = CheckpointLineage(started_in=checkpointer.folder)
        new = transitions.from_weights(self._held, planner, step_fns, weights, key, past)
        digests = self._held.digests() if isinstance(self._held, HeldWeights) else {}
        checkpointer.track(step_fns.step, params, key, model_state, digests=digests)
        return new

    def on_checkpoint_saved(self) -> None:
        """The run has saved its state, so the former one is no longer needed."""
        assert self._run_checkpointer is not None
        self._ensure_train_state().lineage.add(self._run_checkpointer.last_record)
        self._previous = None

    @contextlib.contextmanager
    def running(self, folder: Path, donates: bool) -> Iterator[None]:
        """The block in which a run begins and trains; after an error the state is a whole one."""
        self._run_start_step = 0
        try:
            try:
                yield
            finally:
                running, self._run_checkpointer = self._run_checkpointer, None
                if running is not None:
                    self._ensure_train_state().lineage.restrict_to_run(running.folder)
        except BaseException as error:
            self._recover(error, folder, donates)
            raise
        finally:
            self._previous = None

    def _recover(self, error: BaseException, folder: Path, donates: bool) -> None:
        """Keeps the last whole step, or says in the error to what the Trainer has gone back."""
        held, former = self._held, self._previous
        if former is not None and held.step_number == self._run_start_step:
            self._held = former  # the run has taken no step
            return
        is_nan = isinstance(error, recovery.NotFiniteError)
        if not (
            is_nan
            and isinstance(held, HeldTrainState)
            and recovery.find_non_finite_paths(held.live().read())
        ):
            return
        if donates:  # nothing is read now, but the next fit resumes from the folder
            held.lineage = CheckpointLineage()
        elif former is not None and self._run_start_step == 0:
            self._held = former
            error.add_note("The trainer has returned to its state before this call of fit.")
        elif self.belongs_to(folder):
            self.restore(folder, missing_ok=True)
            error.add_note(f"The trainer has returned to step {self._held.step_number}.")

    def finish_donated_run(self, weights: Weights, number: int) -> None:
        """Ends a run with ``donate=True``: its result stays, and the optimizer's state does not."""
        held = self._held
        self._held = HeldWeights(weights, held.planner, held.loaded_frozen, held.guarantee, number)

    def finish_run(self, weights: Weights, number: int, folder: Path) -> Weights:
        """Ends a run with its last or its best weights; returns them as arrays that last."""
        if number != self._held.step_number:
            made, record = self.step_fns(self.planner), lineage.best_record(folder)
            self._held = transitions.from_best(self._held, made, weights, self.key, number, record)
            return self._held.share_weights()
        return self._ensure_train_state().share_weights(weights)


def _describe_replaced_state(held: HeldTrainState, resumed: int) -> str:
    if held.step_number == held.lineage.best_step:
        return (
            f"this run goes on from its last checkpoint, of step {resumed}, not from the best "
            f"weights of step {held.step_number}"
        )
    return (
        f"this run goes on from its checkpoint of step {resumed}, not from the trainer's step "
        f"{held.step_number}; to train those weights, give a new folder"
    )
