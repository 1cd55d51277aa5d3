"""Owns the weights and the optimizer state of a ``Trainer``, and controls every change to them.

``step`` and ``fit`` advance the state. ``restore``, ``load`` and a ``fit`` in another run's folder
replace it with a state built by :mod:`.transitions`. Each state has a planner. There can be several
planners, because the loss may be retraced, and a resumed run keeps its number of workers.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jdml._typing import Metrics, PyTree
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather, run_on_rank0
from jdml.step.call.planner import StepPlanner
from jdml.train import Checkpointer, Step
from jdml.train.monitor.progress import log_if_slow
from jdml.train.privacy.access import restrict_to_owner
from jdml.train.privacy.counters import mark_counter
from jdml.train.privacy.guarantee import PrivacyGuarantee, refuse_without_noise
from jdml.train.privacy.ledger import RunFolders
from jdml.train.privacy.resuming import check_ledger, continue_run
from jdml.train.running import recovery
from jdml.train.running.history import StepHistory
from jdml.train.running.live_state import LiveState
from jdml.train.saving.reading import newest_record
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.state import TrainState
from jdml.train.step.function import UpdateFunction
from jdml.train.step.train_step import Init
from jdml.train.task.batches import BatchReader
from jdml.train.task.inference.programs import InferencePrograms
from jdml.train.task.model_state import Weights
from jdml.train.task.planner import TaskPlanner
from jdml.train.task.saved_workers import WorkerPlanners
from jdml.train.task.task import Task
from jdml.trainer.state import lineage, rewinding, transitions
from jdml.trainer.state.held import HeldTrainState, HeldWeights, map_unfrozen
from jdml.trainer.state.lineage import CheckpointLineage, checkpoint_folder
from jdml.trainer.state.resumable import check_resumable
from jdml.weights.loading import frozen
from jdml.weights.loading.loader import LoadOptions


class TrainerState:
    """The owner of a Trainer's arrays. No other class replaces the training state.

    The state is replaced in a single assignment once the new one is complete, so an error never
    leaves a partial state. When ``fit`` replaces it, the previous state is kept on the host for
    rollback until the run saves a checkpoint.

    The state starts as ``HeldWeights``. The first ``step``, ``save``, ``restore`` or ``fit`` makes
    it a ``HeldTrainState``, which adds the optimizer state and a *lineage*: the checkpoints that
    the state was restored from or saved to. ``load`` and ``fit(donate=True)`` leave only weights.

    Args:
      initial: The initial weights.
      reader: Converts the user's batches.
      key: The random key for a new training state.
      log: Logs a message.

    Attributes:
      history: The most recent steps, for ``find_nan``; None if they are not recorded.
      num_reads: The number of calls of :meth:`weights`.
      on_new_mesh: A callback that the Trainer sets, to learn when a new state has another mesh.
    """

    def __init__(
        self,
        initial: HeldWeights,
        reader: BatchReader,
        key: jax.Array | int,
        log: Callable[[str], None],
    ) -> None:
        self._current: HeldWeights | HeldTrainState = initial
        self.on_new_mesh: Callable[[Mesh], None] = lambda mesh: None
        # The state that begin_run replaced, as long as _recover may roll back to it.
        self._previous: HeldWeights | HeldTrainState | None = None
        self._weights_override: Weights | None = None
        self._run_checkpointer: Checkpointer | None = None  # Set only while fit is running.
        self._run_start_step = 0
        self.num_reads = 0
        self._has_announced_conversion = False
        # Compilation time that no run has reported yet.
        self._compile_seconds = 0.0
        self._reader, self.key, self.log = reader, key, log
        self._planners = WorkerPlanners(initial.planner, log)
        # Maps a planner to its evaluation and prediction programs.
        self._inferences = functools.cache(lambda planner: InferencePrograms(planner, reader, log))
        is_private = self.task.options.privacy is not None  # DP noise cannot be replayed.
        self.history = None if is_private else StepHistory()

    @property
    def held(self) -> HeldWeights | HeldTrainState:
        """The current state."""
        return self._current

    @held.setter
    def held(self, new: HeldWeights | HeldTrainState) -> None:
        old_mesh = self._current.planner.mesh
        self._current = new
        if new.planner.mesh != old_mesh:
            self.on_new_mesh(new.planner.mesh)

    # Reading the state

    @property
    def planner(self) -> TaskPlanner:
        """The planner of the current state."""
        return self.held.planner

    @property
    def task(self) -> Task:
        """The task of the current state."""
        return self.planner.task

    def inference(self, planner: TaskPlanner | None = None) -> InferencePrograms:
        """Returns the evaluation and prediction programs of a planner, by default the current."""
        planner = planner or self.planner
        self.settle_mesh(planner)
        return self._inferences(planner)

    def weights(self, planner: TaskPlanner | None = None) -> Weights:
        """Returns the weights, converted for ``planner`` if given; a step may donate them."""
        self.num_reads += 1
        weights = self._weights_override or self.held.weights()
        return transitions.convert_weights(planner or self.planner, self.held, weights)

    def training_weights(self) -> Weights:
        """Returns the weights at which the next step takes its gradient."""
        held = self.held
        return held.training_weights() if isinstance(held, HeldTrainState) else held.weights()

    def read_train_state(self) -> TrainState | None:
        """Returns the training state, which exists only after the first step."""
        return self.held.live().read() if isinstance(self.held, HeldTrainState) else None

    def copy_model_weights(self) -> Weights:
        """Like :meth:`copy_weights`, with a schedule-free optimizer's result despite ``ema=``."""
        self.announce_converted_model()
        held = self.held
        params, model_state = self.copy_weights()
        if self.task.average is not None and isinstance(held, HeldTrainState):
            params = held.step.with_evaluation_weights(params, held.live().read())
        return params, model_state

    def announce_converted_model(self) -> None:
        """Says once that the user need not convert the weights of a schedule-free optimizer."""
        held = self.held
        if self._has_announced_conversion or not isinstance(held, HeldTrainState):
            return
        if held.has_converted_model:
            self._has_announced_conversion = True
            self.log(
                "trainer.model already has the evaluation weights of the schedule-free optimizer; "
                "do not apply schedule_free_eval_params to it"
            )

    def copy_weights(self, planner: TaskPlanner | None = None) -> Weights:
        """Returns the current weights, with copies of the arrays that a step would donate."""
        return map_unfrozen(jnp.copy, self.weights(planner), (planner or self.planner).task)

    @contextlib.contextmanager
    def override_weights(self, weights: Weights) -> Iterator[None]:
        """Makes :meth:`weights` return these weights within the context.

        ``on_evaluation`` then sees the model that the run evaluates, such as the workers' mean or
        the model that several jobs share with ``island=``.
        """
        self._weights_override = weights
        try:
            yield
        finally:
            self._weights_override = None

    def belongs_to(self, folder: Path) -> bool:
        """Checks whether the state continues from the newest checkpoint of the run in a folder."""
        held = self.held
        return isinstance(held, HeldTrainState) and held.lineage.continues(
            checkpoint_folder(folder)
        )

    def origin_for(self, folder: Path) -> rewinding.RewindOrigin | None:
        """Returns the checkpoint of ``restore(step=)``, if a run in this folder starts from it.

        Raises:
          ValueError: the folder holds the original run, or any other.
        """
        held = self.held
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

    # Planning and compiling the step

    def planner_for(self, folder: Path, step: int | None = None) -> TaskPlanner:
        """Returns the planner with which the run in a folder starts, or continues from a step."""
        checkpoints = checkpoint_folder(folder)
        record = newest_record(checkpoints)
        check_resumable(self._planners.new.task, record, folder)
        saved_plan = record.get("plan", {})
        with self._count_compile_time():
            return self._planners.for_folder(checkpoints, saved_plan, step, self._shard_arrays)

    @collecting_rarely()
    def retrace_if_changed(self, retrace: Callable[[Task], Task]) -> None:
        """Replaces the planners if a value that the loss reads has changed since it was traced."""
        planner = self._planners.new
        loss = planner.task.model_loss
        has_evaluated = self._inferences.cache_info().currsize > 0
        is_unused = isinstance(self.held, HeldWeights) and not (planner.is_final or has_evaluated)
        if is_unused and loss.closes_over_arrays:  # the first step traces it anyway
            return
        if any(all_gather(loss.has_changed(), "comparing the loss with its trace")):
            self.log("loss_fn reads a value that has changed, so it is traced and compiled again")
            planner.keep_mesh()
            mesh = planner.plan.mesh
            new = TaskPlanner(retrace(planner.task), self.held.arrays, self.log, mesh)
            self._planners = WorkerPlanners(new, self.log)
            self._inferences.cache_clear()

    def settle_mesh(self, planner: TaskPlanner | None = None) -> None:
        """Makes the mesh final, before something other than the training step depends on it."""
        with self._count_compile_time():
            (planner or self.planner).settle_mesh(self.held.arrays)

    @property
    def planned_step(self) -> StepPlanner[UpdateFunction]:
        """The step for the example batch. The first access finalizes its plan."""
        with self._count_compile_time():
            return self.planner.finalize(self.held.arrays)

    def plan_for_training(self, planner: TaskPlanner) -> StepPlanner[UpdateFunction]:
        """Finalizes a planner's step, and checks that all processes agree on it."""
        arrays = self._shard_arrays()
        with self._count_compile_time(), log_if_slow(self.log, "compiling the step"):
            planned = planner.finalize(arrays)
        planned.check_hosts()
        return planned

    def _shard_arrays(self) -> PyTree:
        """Returns the state's arrays, after sharding those that the user has passed.

        Any copy that the user retains then counts against the memory budget.
        """
        if isinstance(self.held, HeldWeights):
            self.held.shard_user_arrays()
        return self.held.arrays

    def step_fns(self, planner: TaskPlanner, reuse_current: bool = False) -> Step:
        """Returns ``(init_state, step)`` for a planner.

        A step object holds the frozen weights, so a new state gets a fork of the step. With
        ``reuse_current``, the current state's step is returned if it has this planner.
        """
        self.plan_for_training(planner)
        held = self.held
        if isinstance(held, HeldTrainState) and held.planner is planner:
            return Step(Init(held.step), held.step) if reuse_current else held.step.fork()
        return planner.step.fork()

    @contextlib.contextmanager
    def _compile_in_background(self, planner: TaskPlanner, is_needed: bool) -> Iterator[None]:
        """Compiles the step in a second thread while the block creates or restores the state.

        Planning compiles the step too, unless ``memory=math.inf``. Here it is compiled only if
        ``is_needed``, there is a single process, and the state consists of unplaced weights.
        """
        planned, held = self.plan_for_training(planner), self.held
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
            # Lower in this thread, because JAX's contexts are thread-local.
            with self._count_compile_time(), log_if_slow(self.log, "tracing the step"):
                compiled = thread.submit(planned.program.lower().compile)
            yield
            with self._count_compile_time(), log_if_slow(self.log, "compiling the step"):
                compiled.result()

    @contextlib.contextmanager
    def _count_compile_time(self) -> Iterator[None]:
        """Adds the block's duration to the compilation time that the next run reports."""
        started, before = time.perf_counter(), self._compile_seconds
        yield
        self._compile_seconds = before + time.perf_counter() - started

    # Custom training loops

    def step(self, batch: PyTree) -> Metrics:
        """Takes one step."""
        self.check_not_fitting("step")
        if isinstance(self.held, HeldWeights):
            # Precompile the step for the example batch only if this batch will use it.
            with self._compile_in_background(self.planner, self._reader.matches_example(batch)):
                self._ensure_train_state()
        training = self._ensure_train_state()
        if training.step_number == training.lineage.best_step:
            self.log(
                f"training continues from the best weights, of step {training.step_number}, with a "
                "new optimizer state; restore() gives the run's last state instead"
            )
        if training.step_number == training.guarantee.last_step:
            refuse_without_noise("step", "this Trainer")
        return training.take_step(batch, self.history)

    def save(self, folder: Path) -> None:
        """Saves the state where ``fit`` would."""
        training = self._ensure_train_state()
        training.check_not_lost()
        # With local steps, the processes compare their batches only before they communicate.
        training.step.placer.check_used_batches()
        # With DP-SGD, this marks the state as that of a private run.
        mark_counter(training.live().read().step, training.step.privacy)
        if (
            self._run_checkpointer is not None
            and self._run_checkpointer.folder == checkpoint_folder(folder)
        ):
            lineage.save(self._run_checkpointer, training.live(), training.lineage, self.log)
            return
        training.lineage.protect_other_runs("save", checkpoint_folder(folder))
        check_ledger("save", RunFolders.of_run(folder), self.task.options.privacy)
        with lineage.open_for_saving(folder, training.lineage) as opened:
            opened.about_model = training.model_metadata
            lineage.save(opened, training.live(), training.lineage, self.log)
            self._save_frozen(opened)
        if training.guarantee.is_private:
            run_on_rank0(lambda: restrict_to_owner(opened.folder.parent))

    def load(self, options: LoadOptions) -> None:
        """Replaces the state with the weights of a source, at step 0."""
        self.check_not_fitting("load")
        self.held, lines = transitions.from_source(self.held, self._planners.new, options)
        for line in lines:
            self.log(line)

    def restore(self, folder: Path, missing_ok: bool, step: int | None = None) -> None:
        """Replaces the state with a checkpoint of a run, by default the newest."""
        self.check_not_fitting("restore")
        with Checkpointer(checkpoint_folder(folder), read_only=True) as checkpointer:
            if checkpointer.latest_step() is None:
                if missing_ok:
                    self._continue_privacy_budget(checkpointer)
                    return
                raise FileNotFoundError(
                    f"Trainer: {folder} holds no checkpoint to resume from. restore() takes a "
                    "run's folder, and step= for an earlier checkpoint; for the weights of its "
                    "best/ or of an export, use load()."
                )
            if step is not None:
                rewinding.check_step(checkpointer, step, self.task.options.privacy is not None)
            planner = self.planner_for(folder, step)
            self.held, notes = transitions.from_checkpoint(
                self.held, planner, self.step_fns(planner), checkpointer, self.key, number=step
            )
            if PrivacyGuarantee.from_record(checkpointer.restored_record).is_private:
                self._continue_privacy_budget(checkpointer)
        for note in notes:
            self.log(note)

    def _continue_privacy_budget(self, checkpointer: Checkpointer) -> None:
        """Counts a run's steps towards the privacy budget, and records later ones in its folder."""
        privacy = self.task.options.privacy
        if privacy is not None and privacy.budget is not None:
            continue_run("restore", RunFolders.of_run(checkpointer.folder.parent), privacy)

    def _ensure_train_state(self) -> HeldTrainState:
        """Returns the training state, initializing the optimizer if only weights are held."""
        if isinstance(held := self.held, HeldTrainState):
            return held
        if held.step_number:
            raise ValueError(
                "Trainer: fit(donate=True) has freed the optimizer's state. Call restore() with "
                "the run's folder before step() or save()."
            )
        step_fns = self.step_fns(held.planner)  # Raises if the step does not fit in memory.
        new = transitions.from_weights(
            held, held.planner, step_fns, self.weights(), self.key, CheckpointLineage()
        )
        self.held = new
        return new

    def _save_frozen(self, checkpointer: Checkpointer) -> None:
        """Saves the loaded frozen weights in the run's folder, unless they are there already."""
        if loaded := self.held.loaded_frozen:
            step = self._ensure_train_state().step
            params = step.with_frozen(step.abstract_state.params)
            frozen.save(checkpointer.folder.parent, params, loaded)

    # A run of ``fit``

    def begin_run(
        self,
        planner: TaskPlanner,
        step_fns: Step,
        checkpointer: Checkpointer,
        key: jax.Array | int,
        *,
        residual: ResidualPolicy,
        donates: bool,
        first_batch_matches: bool,
    ) -> tuple[LiveState, list[str]]:
        """Selects the state with which a run starts.

        This is the current state if it continues the folder's run, a new state if the folder has no
        checkpoint, and otherwise the newest checkpoint.

        Args:
          planner: The run's planner.
          step_fns: The result of :meth:`step_fns` for that planner.
          checkpointer: The run's checkpointer.
          key: The run's random key.
          residual: The policy for restoring error-feedback residuals; see ``jdml.train.run``.
          donates: Whether to free everything that the run does not need, which rules out rollback.
          first_batch_matches: Whether steps remain, and the first batch matches the example batch.

        Returns:
          The state, and messages on how the script differs from the saved run.
        """
        held, notes = self.held, list[str]()
        if isinstance(held, HeldWeights):
            held.is_donated = donates
        if donates:
            self.history = None  # It would retain batches and a copy of the state.
        read_checkpoint = functools.partial(
            transitions.from_checkpoint, held, planner, step_fns, checkpointer, key
        )
        folder = checkpointer.folder.parent
        if self.belongs_to(folder) and isinstance(held, HeldTrainState) and not held.is_lost:
            # Case 1: continue from the state in memory.
            if origin := self.origin_for(folder):
                self.log(f"this run continues from step {origin.step} of {origin.folder}")
                rewinding.copy_log(origin, folder)
                self._save_frozen(checkpointer)
            checkpointer.about_model = held.model_metadata
            checkpointer.track(held.step, key=key)
            # First save any progress that the folder lacks, after step() or a failed save.
            lineage.save(checkpointer, held.live(), held.lineage, self.log)
            # Reload to reset the residuals, or because the step of a retraced loss may shard the
            # state differently.
            if residual == "reset" or held.step is not step_fns.step:
                self.held, notes = read_checkpoint(residual)
        elif checkpointer.latest_step() is None:
            # Case 2: start a new run from the current weights.
            checkpointer.check_room(planner.state.abstract)
            with self._compile_in_background(planner, first_batch_matches):
                new = self._new_run(planner, step_fns, checkpointer, key)
            held.offload()
            self._previous, self.held = held, new
        else:
            # Case 3: resume from the folder's newest checkpoint.
            # A rewound state, or the run's own best model, is not meant as its initial weights.
            is_from_run = isinstance(held, HeldTrainState) and (
                held.lineage.origin is not None
                or held.lineage.ancestry.includes(lineage.best_record(folder))
            )
            with self._compile_in_background(planner, first_batch_matches):
                resumed, notes = read_checkpoint(residual, compares_initial=not is_from_run)
            if isinstance(held, HeldTrainState) and held.lineage.origin is None:
                notes.append(_describe_replaced_state(held, resumed.step_number))
            self._previous, self.held = held, resumed
        self._previous = None if donates else self._previous
        training = self._ensure_train_state()
        # From here until running() exits, check_not_fitting rejects changes by the user.
        self._run_start_step, self._run_checkpointer = training.step_number, checkpointer
        checkpointer.about_model = training.model_metadata
        self._save_frozen(checkpointer)
        live = training.for_training(self.history)
        live.seconds_waited, self._compile_seconds = self._compile_seconds, 0.0
        return live, notes

    def _new_run(
        self, planner: TaskPlanner, step_fns: Step, checkpointer: Checkpointer, key: jax.Array | int
    ) -> HeldTrainState:
        """Returns a state at step 0, and registers its initial weights with the checkpointer."""
        if number := self.held.step_number:
            self.log(f"this new run starts from the weights of step {number}, at its step 0")
        params, model_state = weights = self.weights(planner)
        new_lineage = CheckpointLineage(started_in=checkpointer.folder)
        new = transitions.from_weights(self.held, planner, step_fns, weights, key, new_lineage)
        digests = self.held.digests() if isinstance(self.held, HeldWeights) else {}
        checkpointer.track(step_fns.step, params, key, model_state, digests=digests)
        return new

    def on_checkpoint_saved(self) -> None:
        """Records the run's new checkpoint, and drops the state that was kept for rollback."""
        assert self._run_checkpointer is not None
        self._ensure_train_state().lineage.add(self._run_checkpointer.last_record)
        self._previous = None

    @contextlib.contextmanager
    def running(self, folder: Path, donates: bool) -> Iterator[None]:
        """Wraps a run of ``fit``, and leaves a consistent state if the run raises."""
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
        """Rolls back a failed run if it took no step, or if its state is no longer finite.

        Otherwise the last completed step is kept. A rollback after a NaN is noted on ``error``.
        """
        held, previous = self.held, self._previous
        if previous is not None and held.step_number == self._run_start_step:
            self.held = previous  # the run has taken no step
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
        elif previous is not None and self._run_start_step == 0:
            self.held = previous
            error.add_note("The trainer has returned to its state before this call of fit.")
        elif self.belongs_to(folder):
            self.restore(folder, missing_ok=True)
            error.add_note(f"The trainer has returned to step {self.held.step_number}.")

    def finish_donated_run(self, weights: Weights, number: int) -> None:
        """Ends a run with ``donate=True``, keeping its weights and dropping the optimizer state."""
        held = self.held
        self.held = HeldWeights(weights, held.planner, held.loaded_frozen, held.guarantee, number)

    def finish_run(self, weights: Weights, number: int, folder: Path) -> Weights:
        """Ends a run with the weights of step ``number``, which is its last or its best step.

        Returns these weights as arrays that later steps do not donate.
        """
        if number != self.held.step_number:
            step_fns, record = self.step_fns(self.planner), lineage.best_record(folder)
            self.held = transitions.from_best(
                self.held, step_fns, weights, self.key, number, record
            )
            return self.held.share_weights()
        return self._ensure_train_state().share_weights(weights)


def _describe_replaced_state(held: HeldTrainState, resumed: int) -> str:
    if held.step_number == held.lineage.best_step:
        return (
            f"this run resumes from its last checkpoint, of step {resumed}, not from the best "
            f"weights of step {held.step_number}"
        )
    return (
        f"this run resumes from its checkpoint of step {resumed}, not from the trainer's step "
        f"{held.step_number}; to train those weights, give a new folder"
    )
