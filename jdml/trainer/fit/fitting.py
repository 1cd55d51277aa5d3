"""One call of ``Trainer.fit``: with which state its run begins, and which the Trainer keeps."""

import contextlib
import dataclasses
from typing import Any

import jax
import numpy as np

from jdml.islands import Island, JobInfo
from jdml.islands.training import run as island_runs
from jdml.sharding.host_arrays import put
from jdml.sharding.paths import path_str
from jdml.train import Checkpointer, NotFiniteError, PoissonSampler, RunResult, Step, TrainState
from jdml.train.privacy.budget import Budget
from jdml.train.privacy.guarantee import Guarantee, of_first_weights
from jdml.train.running import recovery, runs
from jdml.train.running.live_state import LiveState
from jdml.train.running.skips import FLOAT16_ADVICE
from jdml.train.saving.chain import schedule_counts
from jdml.train.saving.reading import newest_record
from jdml.trainer.choose.setup import Setup
from jdml.trainer.fit.private_runs import budget_of_run, check_guarantee, check_sampler
from jdml.trainer.fit.request import FitRequest
from jdml.trainer.state import lineage
from jdml.trainer.state.held import Training, Untrained
from jdml.trainer.state.lineage import Lineage
from jdml.trainer.state.overflow import has_float16
from jdml.trainer.state.owner import TrainerState
from jdml.trainer.task.loss import Weights


class Fitting:
    """Runs the loop of ``jdml.train`` on the Trainer's own state.

    If the run replaces that state, the former one waits on the host until the run has a checkpoint.

    Attributes:
      stop_signal: The signal that has stopped the run before its end, or 0.
    """

    def __init__(self, state: TrainerState, setup: Setup, request: FitRequest) -> None:
        self._state, self._setup, self._request = state, setup, request
        self._folder, self._num_steps = request.folder, request.length.num_steps
        self._budget = budget_of_run(
            setup.options.privacy, self._folder, self._num_steps, request.enforce_budget
        )
        groups = self._groups = request.settings(state, setup)
        self._donates = groups.pop("donate", False)
        groups["saving"] = dataclasses.replace(groups["saving"], on_save=self._note_checkpoint)
        self._former: Untrained | Training | None = None
        self._sampler: PoissonSampler | None = None
        self._first_number = 0
        self.stop_signal = 0

    def run(self, batches: Any) -> RunResult:
        """Trains, and returns a result with the weights that the Trainer then has."""
        state, privacy = self._state, self._setup.options.privacy
        check_guarantee(*self._first_guarantee(), privacy, self._budget, self._folder)
        check_sampler(batches, privacy, self._budget)
        self._sampler = batches if isinstance(batches, PoissonSampler) else None
        try:
            try:
                result = self._run(batches)
            finally:
                self._end()
        except BaseException as error:
            self._recover(error)
            is_unnamed = isinstance(error, NotFiniteError) and FLOAT16_ADVICE not in str(error)
            if is_unnamed and not self._setup.task.scales_loss and has_float16(self._setup.task):
                error.add_note(FLOAT16_ADVICE)
            raise
        finally:
            self._former = None
        self.stop_signal = self._training.live().stop_signal
        if self._budget is not None:
            result = self._settled(self._budget, result)
        if self._donates:
            weights = result.params, result.model_state
            state.held = Untrained(
                weights, self._setup, state.held.loaded_frozen, state.held.guarantee
            )
            state.held.number = result.step
            return result
        if result.step != state.held.number:
            state.held = self._with_best((result.params, result.model_state), result.step)
        params, model_state = self._training.lend()
        return result._replace(params=params, model_state=model_state)

    @property
    def _training(self) -> Training:
        assert isinstance(self._state.held, Training)
        return self._state.held

    def _is_this_run(self) -> bool:
        held, checkpoints = self._state.held, lineage.checkpoints_of(self._folder)
        return isinstance(held, Training) and held.lineage.continues(checkpoints)

    def _first_guarantee(self) -> tuple[Guarantee, int]:
        """The guarantee of the state with which the run will begin, and its step."""
        if self._is_this_run():
            return self._state.held.guarantee, self._state.held.number
        if record := newest_record(lineage.checkpoints_of(self._folder)):
            return Guarantee.of_record(record), record["step"]
        return of_first_weights(self._state.is_void), 0

    def _run(self, batches: Any) -> RunResult:
        made, task = self._state.chosen_for_training(self._setup).made, self._setup.task
        if self._donates:
            made.step.history = None  # which would keep batches and a copy of the state
        if self._request.island is not None:
            return self._run_as_island(made, batches, self._request.island)
        groups, num_steps = self._groups, self._num_steps
        if (budget := self._budget) is not None:
            groups = groups | {"between": budget.around(groups.get("between"))}
            if not budget.left:  # the checkpoint becomes the result
                num_steps = self._saved_step() or num_steps
        where = batches, self._folder, num_steps
        return runs.run_with(made, task.params, *where, begin=self._begin, **groups)

    def _saved_step(self) -> int:
        return newest_record(lineage.checkpoints_of(self._folder)).get("step", 0)

    def _run_as_island(self, made: Step, batches: Any, island: Island) -> RunResult:
        task, info = self._setup.task, self._request.job_info or JobInfo()
        # With these the island joins its job.
        params, model_state = self._state.lasting_weights(self._setup)

        def begin(checkpointer: Checkpointer, key: jax.Array | int) -> tuple[LiveState, list[str]]:
            runs.delete_trained((params, model_state), (task.trained, task.model_state))
            return self._begin(checkpointer, key)

        groups = {name: x for name, x in self._groups.items() if name != "between"}
        groups["has_trained"] = self._is_this_run()
        groups |= {name: getattr(info, name) for name in ("shared", "about", "files", "pooled")}
        if (budget := self._budget) is not None:
            weight = info.private_weight or groups["monitoring"].tokens_per_step
            groups["private"] = island_runs.Private(weight, budget.join(), budget.around)
        where = batches, self._folder, self._num_steps
        return island_runs.run_with(
            made, params, *where, island=island, model_state=model_state, begin=begin, **groups
        )

    def _settled(self, budget: Budget, result: RunResult) -> RunResult:
        """A run that has spent its budget is finished, whatever its step."""
        budget.settle()
        if budget.left or self._state.held.number >= self._num_steps:
            return result
        self._state.say(
            f"the privacy budget, ε = {budget.terms.epsilon:g}, is spent, so the run ends before "
            f"step {self._num_steps}"
        )
        return result._replace(finished=True)

    def _begin(
        self, checkpointer: Checkpointer, key: jax.Array | int
    ) -> tuple[LiveState, list[str]]:
        state, held, notes = self._state, self._state.held, list[str]()
        residual = self._groups["saving"].residual
        if isinstance(held, Untrained):
            held.is_donated = self._donates
        if self._is_this_run() and not self._training.is_lost:
            checkpointer.about_model = self._training.about_model
            checkpointer.track(state.chosen.made.step, key=key)
            # Steps that the folder lacks, those of step() or of a failed save, are saved first.
            lineage.save(checkpointer, self._training.live(), self._training.lineage, state.say)
            if residual == "reset":
                state.held, notes = state.read(self._setup, checkpointer, key, residual)
        elif checkpointer.latest_step() is None:
            self._former, state.held = held, self._new_run(checkpointer, key)
        else:
            resumed, notes = state.read(
                self._setup, checkpointer, key, residual, compares_initial=True
            )
            # Untrained weights are nothing to return to, once a checkpoint has been read.
            if isinstance(held, Training):
                self._former = held
                notes.append(_instead_of(held, resumed.number))
            state.held = resumed
        self._former = None if self._donates else self._former
        self._first_number, state.running = state.held.number, checkpointer
        checkpointer.about_model = self._training.about_model
        state.save_frozen(checkpointer)
        live = self._training.for_training()
        if self._sampler is not None and state.is_void:  # the position is that of plain batches
            position = self._sampler.state() | {"step": live.number}
            live.position = lambda: position
        return live, notes

    def _new_run(self, checkpointer: Checkpointer, key: jax.Array | int) -> Training:
        state = self._state
        checkpointer.check_room(self._setup.plain.abstract)
        if number := state.held.number:
            state.say(f"this new run starts from the weights of step {number}, at its step 0")
        is_needed = self._request.begins_like_example  # the example's program may never run
        with state.compiling_meanwhile(self._setup) if is_needed else contextlib.nullcontext():
            params, model_state = state.weights(self._setup)
            past = Lineage(begun_in=checkpointer.folder)
            new = state.new(self._setup, (params, model_state), key, past)
            checkpointer.track(new.live().step, params, key, model_state)
        state.held.leave_devices()
        return new

    def _note_checkpoint(self) -> None:
        assert self._state.running is not None
        self._training.lineage.add(self._state.running.last_record)
        self._former = None

    def _end(self) -> None:
        running, self._state.running = self._state.running, None
        if running is not None:
            self._training.lineage.belong_to(running.folder)

    def _with_best(self, weights: Weights, number: int) -> Training:
        """A state with the best weights.

        The last state of the optimizer does not belong to them: an anchor, a consensus or a master
        copy in it would bring the last weights back.
        """
        record, past = lineage.best_record(self._folder), Lineage(best_step=number)
        past.add(record)
        guarantee = self._state.held.guarantee.going_on(number, self._setup.options.privacy)
        best = self._state.new(self._setup, weights, self._state.key, past)
        best.guarantee = guarantee
        live, position = best.live(), (record["data"] or {}).get("position") or {"step": number}
        live.replace(_at_step(live.read(), number), number)
        live.position = lambda: position
        return best

    def _recover(self, error: BaseException) -> None:
        """Leaves the Trainer with the last whole step, or says to what it has gone back."""
        state, held = self._state, self._state.held
        if self._former is not None and held.number == self._first_number:
            state.held = self._former  # the run has taken no step
        elif isinstance(error, NotFiniteError) and self._has_diverged():
            if self._donates:  # nothing is read now, but the next fit resumes from the folder
                self._training.lineage = Lineage()
            elif self._former is not None and self._first_number == 0:
                state.held = self._former
                error.add_note("The trainer has returned to its state before this call of fit.")
            elif self._is_this_run():
                state.restore(self._folder, missing_ok=True)
                error.add_note(f"The trainer has returned to step {state.held.number}.")

    def _has_diverged(self) -> bool:
        held = self._state.held
        return isinstance(held, Training) and bool(recovery.unsavable(held.live().read()))


def _instead_of(held: Training, resumed: int) -> str:
    if held.number == held.lineage.best_step:
        return (
            f"this run goes on from its last checkpoint, of step {resumed}, not from the best "
            f"weights of step {held.number}"
        )
    return (
        f"this run goes on from its checkpoint of step {resumed}, not from the trainer's step "
        f"{held.number}; to train those weights, give a new folder"
    )


def _at_step(state: TrainState, number: int) -> TrainState:
    """A new state with its step, and the schedules of its optimizer, at this number."""
    counts = {"step", *schedule_counts(state.opt_state, state.params)}

    def moved(path: Any, x: jax.Array) -> jax.Array:
        sharding: Any = x.sharding
        return put(np.full(x.shape, number, x.dtype), sharding) if path_str(path) in counts else x

    return jax.tree.map_with_path(moved, state)
