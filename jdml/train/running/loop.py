"""The training loop behind ``jdml.train.fit``, ``jdml.train.run`` and ``Trainer.fit``.

Each iteration reads batches, calls the compiled step and the user's hook, logs the metrics, and
then evaluates, saves or stops if that is due. A non-finite loss stops the run or rolls it back to
the last checkpoint. After any other error, the loop tries to save the completed steps. If a stop
signal has arrived, which may have killed a loader's workers, it then returns instead of raising.

``step.placer.is_active`` is true if the step runs in several processes.
"""

import contextlib
import dataclasses
import functools
import itertools
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.runtime.garbage import collecting_only_new
from jdml.runtime.messages import (
    agree,
    all_gather,
    describe_error,
    expect_all_gather,
    report_failure,
)
from jdml.runtime.stopping import stop_on_signals
from jdml.runtime.vote import MAX_ON_COORDINATOR
from jdml.runtime.watchdog import set_status
from jdml.sharding.platforms import platform
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.train.monitor.metrics_log import MetricsLog, Row
from jdml.train.monitor.progress import ProgressDisplay
from jdml.train.monitor.step_logger import CallRecord, StepLogger
from jdml.train.monitor.time_breakdown import TimeBreakdown
from jdml.train.monitor.trace import profile_calls
from jdml.train.privacy.counters import before_step, mark_counter
from jdml.train.running import save_clock
from jdml.train.running.budget_hook import with_budget
from jdml.train.running.call_groups import GroupSizeTuner, TimingTotals
from jdml.train.running.evaluator import RunEvaluator
from jdml.train.running.feed import BatchFeed, PlacedBatch
from jdml.train.running.live_state import LiveState
from jdml.train.running.local_step_tracker import LocalStepTracker
from jdml.train.running.positions import DataProgress
from jdml.train.running.programs import CompiledSteps
from jdml.train.running.recovery import NotFiniteError, Rollback, check_params
from jdml.train.running.replay import ReplayLog
from jdml.train.running.round_attachment import RoundAttachment
from jdml.train.running.round_messages import RoundMessages
from jdml.train.running.rounds import RoundTracker
from jdml.train.running.schedule import DueActions, RunSchedule, check_length
from jdml.train.running.settings import (
    EvalSettings,
    HookResult,
    MonitorSettings,
    SaveSettings,
    StepHook,
)
from jdml.train.running.skips import SkipCounter
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.saving.reading import agreed_steps
from jdml.train.step.make import TrainStep


@dataclasses.dataclass(kw_only=True)
class TrainingLoop:
    """A single-use training loop that updates ``live``; see :func:`jdml.train.fit` for its options.

    The checkpointer and the metrics log must be open, and ``evaluation.function`` must accept the
    training state. ``between`` is the hook that runs after each call. It also runs without
    metrics at the start and after a rollback. ``live`` holds the current training state, and
    ``live.number`` counts the completed steps.

    Helpers are created in three stages. The constructor creates those that need no data.
    :meth:`run` adds the rollback policy, the batch feed and the cache of compiled steps.
    ``_take_steps`` adds the rest once the step is compiled for the first batch, and then loops.
    """

    live: LiveState
    data: Any
    progress: DataProgress
    num_steps: int
    mesh: Mesh
    workers: str | tuple[str, ...]
    checkpointer: Checkpointer | None
    metrics_log: MetricsLog
    profile_folder: str | os.PathLike[str] | None
    saving: SaveSettings
    evaluation: EvalSettings
    monitoring: MonitorSettings
    between: StepHook | None

    def __post_init__(self) -> None:
        live, log = self.live, self.monitoring.log
        self._saved_step = live.number  # the step of the newest checkpoint
        self._budget = None if self.step.privacy is None else self.step.privacy.budget
        if self._budget is not None:
            per_call = self.step.steps_per_call
            self.between = with_budget(self.between, self._budget, per_call)
        self._times = TimeBreakdown(compiling=live.seconds_waited)
        self._evaluator = RunEvaluator(self.evaluation, live, self.metrics_log, self._times, log)
        self._rounds = RoundTracker(self.step, self.metrics_log)
        self._schedule = RunSchedule(
            step=self.step,
            num_steps=self.num_steps,
            has_checkpointer=self.checkpointer is not None,
            keep_every=self.checkpointer.keep_every if self.checkpointer else 0,
            saving=self.saving,
            evaluation=self.evaluation,
            rounds=self._rounds,
        )
        self._round_messages = RoundMessages(self._schedule, log)
        # Predicts which calls need no communication. Only multi-process runs with local steps have
        # one.
        self._local_steps: LocalStepTracker | None = None
        # Rewinds the processes to a common step after an error. It exists only together with
        # ``_local_steps`` and a checkpointer.
        self._replay: ReplayLog | None = None

    @property
    def step(self) -> TrainStep:
        """The step that advances ``live``."""
        return self.live.step

    def run(self) -> bool:
        """Trains until the run is finished or stopped; returns whether it is finished."""
        live, first_step, name = self.live, self._saved_step, self.monitoring.name
        live.stop_signal = 0
        self._agree_on_options()
        self._evaluator.run_pending()
        if first_step >= self.num_steps or self._evaluator.stops_early():
            skips = SkipCounter(name, self.step, self.metrics_log.lazy_rows)
            if failure := skips.nothing_trained(name, first_step):
                raise NotFiniteError(f"{failure}. {skips.advice} Begin again in a new folder.")
            return True
        if self.step.stacking is None:
            before_step(name, live.read().step, self.step.privacy)
        if first_step and self._ends_with_budget():
            return True
        if self._budget is not None:
            self._budget.check_left(self.step.steps_per_call)
        self._rollback = Rollback(
            self.saving.if_not_finite, self.checkpointer, self.monitoring.console
        )
        check_length(first_step, self.num_steps, self.step.steps_per_call)
        if self.checkpointer is not None:
            self.checkpointer.claim()
            self.checkpointer.track(self.step)
        # The compiled step has Auto axes. Only the user's functions get the caller's axis types.
        live.replace(convert_axis_types(live.read()), first_step)
        last_record = self.metrics_log.lazy_rows[-1] if self.metrics_log.lazy_rows else None
        self._call_hook(None, lambda: 0)
        if live.number < first_step:  # the hook has set the step number back
            self.metrics_log.back_to(live.number)
        has_checkpoints = self.checkpointer is not None
        self._feed = BatchFeed(
            self.data, self.progress, live, self.monitoring.log, has_checkpoints, self._times
        )
        self._programs = CompiledSteps(live, self.mesh, self.workers, self.monitoring)
        with self._feed.track_position():
            stop_signal, error = self._take_steps(last_record)
        if error is not None:
            if not stop_signal or isinstance(error, SystemExit):
                raise error
            self.monitoring.log(f"the stop signal came with an error: {describe_error(error)}")
        set_status(f"the end of {name}")
        live.replace(self.step.for_caller(live.read()), live.number)
        mark_counter(live.read().step, self.step.privacy)
        if self._budget is not None:
            self._budget.settle()
        if self.step.placer.is_active:
            self._times.gather_longest_wait()
        if summary := self._times.format_summary(live.number - first_step):
            self.monitoring.log(summary)
        has_ended = live.number == self.num_steps or self._evaluator.stops_early()
        has_ended = has_ended or self._ends_with_budget()
        if error is not None or not has_ended:  # An error may have cost the last evaluation.
            live.stop_signal = stop_signal
            return False
        if stop_signal:  # the run is complete, so the signal applies to the process
            signal.raise_signal(stop_signal)
        return True

    def _ends_with_budget(self) -> bool:
        """Returns whether the privacy budget allows no further call, and says so."""
        if self._budget is None or self._budget.steps_left >= self.step.steps_per_call:
            return False
        self.monitoring.log(
            f"the privacy budget, ε = {self._budget.config.epsilon:g}, is spent after "
            f"{self._budget.spent} steps, so the run ends before step {self.num_steps}"
        )
        return True

    def _take_steps(self, last_record: Row | None) -> tuple[int, BaseException | None]:
        """Runs the main loop. ``last_record`` has the running totals of the metrics log.

        Returns:
          The number of a received stop signal, or 0; and an error after which all processes have
          saved, or None. Any other error is raised.
        """
        live, first_step, name = self.live, self.live.number, self.monitoring.name
        tuner = GroupSizeTuner(self.step.steps_per_call)
        group = self._next_group(tuner)
        self._compile(group[0].arrays)  # a signal may still interrupt this
        self._rounds.start(self._programs.selected.traffic)
        self._prepare_local_steps()
        self._save_clock = save_clock.SaveClock()
        saved_error = None
        with (
            # On accelerators, older garbage may hold memory that an evaluation needs.
            collecting_only_new() if platform(self.mesh) == "cpu" else contextlib.nullcontext(),
            stop_on_signals(self._processes) as self._stop_signal,
            ProgressDisplay(
                self.monitoring.console, name, first_step, self.num_steps, self.evaluation.every
            ) as bar,
            profile_calls(
                live.advance, self.profile_folder, self.monitoring.profile
            ) as self._advance,
        ):
            self._step_logger = StepLogger(
                self.step, self.metrics_log, bar, self.monitoring, last_record
            )
            try:
                with self._attaching_to_comparisons(tuner):
                    self._loop(group, tuner)
            except (Exception, SystemExit) as error:
                # After local steps, another process may have unsaved steps even if this one has
                # none.
                has_trained = live.number > first_step or self._local_steps is not None
                if not has_trained or isinstance(error, NotFiniteError):
                    raise
                if not self._save_after_error(error):
                    raise
                saved_error = error
        # The signal may also have arrived during the last evaluation or save.
        return self._stop_signal(), saved_error

    def _loop(self, group: list[PlacedBatch], tuner: GroupSizeTuner) -> None:
        """Trains on ``group`` and those after it, until the run is finished or stopped."""
        live, first_step, name = self.live, self.live.number, self.monitoring.name
        while True:
            group_start = live.number
            num_steps = (len(group) + self._num_late_calls) * self.step.steps_per_call
            status = f"step {group_start + num_steps} of {name}"
            set_status(status, step=True, rare=group_start == first_step)
            hook_stops = self._call_steps(group)
            stop_signal = self._stop_signal()
            due = self._get_due_actions(group_start, bool(stop_signal), hook_stops)
            try:
                due = self._log_and_check(due)
            except NotFiniteError as error:
                self._roll_back(error, is_stopping=bool(stop_signal))
                due = DueActions()
            self._save_if_due(due)
            if due.end:
                return
            self._tune_group_size(tuner, group_start)
            group = self._next_group(tuner)

    def _prepare_local_steps(self) -> None:
        """Lets processes take local steps without comparing their batches first."""
        if not self.step.placer.is_active or self.step.placer.may_wait:
            return
        with self._times.measure("compiling"):
            tracker = LocalStepTracker(self.live, self._programs, self.monitoring.log)
        self._local_steps = tracker if tracker.has_local_steps else None
        if tracker.has_local_steps and self.checkpointer is not None:
            self._replay = ReplayLog(self.live, self.checkpointer)

    @contextlib.contextmanager
    def _attaching_to_comparisons(self, tuner: GroupSizeTuner) -> Iterator[None]:
        """Lets one message before each exchange carry all that the processes share in a round."""
        comparison = self.step.placer.comparison
        if self._local_steps is not None and jax.process_count() <= MAX_ON_COORDINATOR:
            comparison.attachment = RoundAttachment(
                self._step_logger, self._save_clock, tuner, self._can_delay_nan_check
            )
        try:
            yield
        finally:  # after an error, the processes may be at different steps
            comparison.attachment = None

    def _agree_on_options(self) -> None:
        """Compares the processes' options, because a difference would make them deadlock."""
        options = {
            "state.step": self.live.number,
            "num_steps": self.num_steps,
            "has a checkpointer": self.checkpointer is not None,
            "save_every": None if self.saving.by_clock else self.saving.every,
            "if_not_finite": self.saving.if_not_finite,
            "has evaluate": self.evaluation.function is not None,
            "eval_every": self.evaluation.every,
            "what waits for a round": [self.saving.in_round, self.evaluation.in_round],
            "patience": self.evaluation.patience,
            "host_batch": self.step.placer.host_batch,
        }
        if self.step.placer.is_active:
            agree(self.monitoring.name, "options", options)

    @property
    def _processes(self) -> set[int]:
        """The processes that must stop together. Saving and evaluating involve the whole job."""
        if self.checkpointer is not None or self.evaluation.function is not None:
            return set(range(jax.process_count()))
        return {device.process_index for device in self.mesh.devices.flat}

    @property
    def _can_delay_nan_check(self) -> bool:
        """Whether a NaN may be detected a few calls late, which hooks and rollbacks rule out."""
        return self.between is None and self.saving.if_not_finite == "stop"

    @functools.cached_property
    def _runs_ahead(self) -> bool:
        """Whether the devices compute one call while the host logs the call before it."""
        return platform(self.mesh) != "cpu" or (self._can_delay_nan_check and self.mesh.size == 1)

    @functools.cached_property
    def _runs_in_groups(self) -> bool:
        """Whether calls may be grouped. The data of every process must be safe to read ahead."""
        if not self.step.placer.is_active or self._runs_ahead or self.step.privacy is not None:
            return False
        return self._feed.may_read_ahead and all(all_gather(self._can_delay_nan_check, "its hooks"))

    def _next_group(self, tuner: GroupSizeTuner) -> list[PlacedBatch]:
        """Reads the next group, except for its *late* calls; see ``round_attachment``."""
        num_early, num_late = self._plan_group(tuner.calls)
        group = self._read_batches(num_early)
        self._num_late_calls = num_late if len(group) == num_early else 0
        return group

    def _plan_group(self, max_calls: int) -> tuple[int, int]:
        """Returns the numbers of early and late calls. The first exchange begins the late ones."""
        if not self._runs_in_groups:
            return 1, 0
        if self._local_steps is None or self.step.placer.comparison.attachment is None:
            return self._schedule.calls_in_group(self.live.number, max_calls), 0
        # A round's last group is a full one, so that its local steps hide the comparison.
        last_size = max(max_calls, 2)
        num_local = self._local_steps.count_local_calls(2 * last_size)
        before_last = num_local + 1 - last_size
        max_calls = min(max_calls, before_last) if before_last > 0 else last_size
        calls = self._schedule.calls_in_group(self.live.number, max_calls)
        return (num_local, calls - num_local) if 0 < num_local < calls else (calls, 0)

    def _read_late_batches(self) -> Iterator[PlacedBatch]:
        if self._num_late_calls:
            yield from self._read_batches(self._num_late_calls)

    def _read_batches(self, calls: int) -> list[PlacedBatch]:
        is_last = self.live.number + calls * self.step.steps_per_call >= self.num_steps
        group = self._feed.next(calls, is_last, self._local_steps)
        if self.step.placer.comparison.attachment is not None:
            expect_all_gather()  # the next comparison, whose request travels during these steps
        return group

    def _tune_group_size(self, tuner: GroupSizeTuner, before: int) -> None:
        if not self._runs_in_groups:
            return
        reading = self._times.seconds["waiting for batches"]
        totals = TimingTotals(self.live.number, self._step_logger.total_seconds, reading)
        if self.step.placer.comparison.attachment is not None:
            tuner.propose(totals)
        # This needs an all-gather. New log records show that the processes have just synchronized,
        # so it adds no waiting for a slower process, even with local steps.
        elif self.metrics_log.lazy_rows[-1]["step"] > before:
            tuner.update(totals)

    def _compile(self, batch: PyTree) -> None:
        with self._times.measure("compiling"):
            self._programs.compile(self._prepare_state(), batch)
        self._feed.record_batch_size(batch)

    def _call_steps(self, group: Sequence[PlacedBatch]) -> bool:
        """Runs a group of calls and queues their metrics. Returns whether the hook asks to stop."""
        live, programs, logger = self.live, self._programs, self._step_logger
        # Calls on one device run in order. On several CPU devices they would compete for threads.
        waits = len(group) + self._num_late_calls == 1 or len(self.mesh.local_devices) > 1
        advance = functools.partial(self._advance, waits=waits, takes_flat=True)
        batches = itertools.chain(group, self._read_late_batches())
        try:
            for i, (batch, epoch, is_copy) in enumerate(batches):
                if not programs.select(batch):
                    live.wait_on_cpus()  # the checks of a new program have collectives
                    with logger.clock_paused():
                        self._compile(batch)
                if self.step.stacking is not None:
                    self._prepare_state()
                self.step.spend_budget(batch)
                # Within a group, the state may hold a NaN that no process has seen yet.
                metrics = advance(programs.call, batch, self._feed.mark_used, may_copy=i == 0)
                if self._local_steps is not None:
                    self._local_steps.count_call(batch)
                if self._replay is not None:
                    self._replay.add(batch, is_copy, self._feed.position_before_last_call)
                result = None
                try:
                    result = self._call_hook(metrics, self._stop_signal)
                finally:  # the call is logged also if the hook fails
                    self._queue_metrics(metrics, result, epoch)
        finally:
            if not waits:
                live.wait_on_cpus()
        return result is not None and result.stop

    def _prepare_state(self) -> Any:
        """Returns the state for the next call. Layers stay unstacked if a hook will read them."""
        return self.live.for_step() if self.between is None else self.live.read()

    def _call_hook(self, metrics: Any, stop_signal: Callable[[], int]) -> HookResult | None:
        """Calls the user's hook, if any, and adopts the state that it returns."""
        if self.between is None:
            return None
        state = self.live.read()
        user_state = self.step.for_caller(state)
        result = self.between(user_state, self.live.number, metrics, stop_signal)
        if result is None:  # the hook changed nothing
            return None
        if not isinstance(result, HookResult):
            raise ValueError(f"between= must return None or a HookResult, not {result!r:.40}.")
        self.live.replace(
            state if result.state is state else convert_axis_types(result.state), result.step
        )
        if result.state is not user_state and self._local_steps is not None:
            self._local_steps.update_forecast()
            if self._replay is not None:
                self._replay.close_before_last_call()
        return result

    def _queue_metrics(self, metrics: Any, result: HookResult | None, epoch: float | None) -> None:
        """Queues the last call's metrics for logging, with any entries that the hook added."""
        row, sent = ({}, 0) if result is None else (result.row, result.bytes_sent)
        # A caller with ``of_step`` may count the epochs itself.
        if epoch is not None and self.monitoring.of_step is None and "epoch" not in metrics:
            row = {"epoch": round(epoch, 6), **row}
        number, programs = self.live.number, self._programs
        self._step_logger.add(
            CallRecord(
                number, metrics, row, sent, programs.selected.traffic, programs.selected.num_samples
            )
        )
        self._rounds.add(number, metrics)

    def _get_due_actions(self, before: int, has_signal: bool, hook_stops: bool) -> DueActions:
        """Returns the actions due after a group of steps that began at ``before``."""
        number = self.live.number
        due = self._schedule.due(before, number, has_signal, hook_stops)
        if any(due):
            self.step.placer.check_used_batches()
        if any(due) and self.between is not None and self.step.placer.is_active:
            decided = {"step": number, "stop": due.end}
            agree(self.monitoring.name, "results of between", decided, ValueError)
        self._round_messages.on_due(due, number)

        def may_sync() -> bool:
            """Returns False if a save must wait for a round; else compares the used batches."""
            waits = self._schedule.waits_for_round(self.saving)
            if waits and self._rounds.last_end_up_to(number) <= before:
                return False
            self.step.placer.check_used_batches()
            return True

        if self.saving.by_clock and self._save_clock.is_due_after(number - before, may_sync):
            due = due._replace(checkpoint=True)
            if self._save_clock.num_due == 1:
                self.monitoring.log(save_clock.FIRST_SAVE_MESSAGE)
        return due

    def _log_and_check(self, due: DueActions) -> DueActions:
        """Logs a group, evaluates if due, and returns the actions as updated by the evaluation.

        Raises:
          NotFiniteError: the loss or the state is not finite, or too many steps were skipped.
        """
        logger, evaluate = self._step_logger, self._evaluator.evaluate if due.evaluation else None
        # ``ahead=1`` leaves the newest call unlogged, so that the host need not wait for it.
        logger.finish(any(due), evaluate, ahead=int(self._runs_ahead and not any(due)))
        if due.evaluation_on_resume:
            self._evaluator.defer()
        if due.evaluation and self.evaluation.needs_checkpoint():
            due = due._replace(checkpoint=True)
        name, number = self.monitoring.name, self.live.number
        is_finished = number == self.num_steps
        if due.evaluation and self._evaluator.stops_early():
            due = due._replace(end=True, checkpoint=self.checkpointer is not None)
            is_finished = True
        if is_finished and (failure := logger.skips.nothing_trained(name, number)):
            raise NotFiniteError(failure)
        if due.checkpoint or due.end:
            check_params(name, number, self.live.read())
        return due

    def _roll_back(self, error: NotFiniteError, is_stopping: bool) -> None:
        """Restores the newest checkpoint, or re-raises the error with advice."""
        if self.step.monitor is not None:
            self.step.monitor.explain_not_finite()
        self._rollback.roll_back_or_raise(
            error, self.live, is_stopping, self._step_logger.skips.advice
        )
        self._saved_step = self.live.number
        self._call_hook(None, self._stop_signal)
        self._step_logger.rewind_to(self.live.number)
        self._rounds.start(self._programs.selected.traffic)
        if self._local_steps is not None:
            self._local_steps.update_forecast()
        if self._replay is not None:
            self._replay.restart(is_saved=self.between is None)

    def _save_if_due(self, due: DueActions) -> None:
        if any(due):
            self._feed.log_all_loader_messages()
        # The hook may have set the step number back behind the newest checkpoint.
        if due.checkpoint and self.live.number > self._saved_step:
            self._saved_step = self.live.number
            # Free the replay log's host copy of the state before the checkpoint makes another.
            if self._replay is not None:
                self._replay.restart(is_saved=True)
            with self._save_clock.saving(), self._times.measure("saving"):
                self._save(wait=due.end)
            self._step_logger.restart_clock()
        elif self.checkpointer is not None:
            self.checkpointer.check()  # a save in the background may have failed
            if self._replay is not None and not self.step.placer.comparison.unchecked:
                self._replay.shorten()

    def _save(self, wait: bool) -> None:
        assert self.checkpointer is not None
        live = self.live
        self.metrics_log.flush()  # a resumed run needs all records up to its checkpoint
        if self.checkpointer.last_record.get("step") != live.number:  # a hook may have saved it
            mark_counter(live.read().step, self.step.privacy)
            self.checkpointer.save(live.number, live.read(), data=live.position())
        if self.saving.on_save is not None:
            self.saving.on_save()
        if wait:
            self.checkpointer.wait()

    def _save_after_error(self, cause: BaseException) -> bool:
        """Tries to save the completed steps, and returns whether they are on disk.

        A failure is only logged, to not mask ``cause``.
        """
        live, log, local_steps = self.live, self.monitoring.log, self._local_steps
        where = "an error" if local_steps else f"an error after step {live.number}"
        if self.checkpointer is None:
            if local_steps and report_failure(cause, where):
                local_steps.realign()  # the caller may catch the error, and use the step again
            return False
        # Saving needs all processes, so give up unless they all reach this point in time.
        if not report_failure(cause, where):
            return False
        # After a save has failed in one process, Orbax waits for it in the others, for hours.
        if jax.process_count() > 1 and any(all_gather(self.checkpointer.has_failed, "a last save")):
            return False
        try:
            if local_steps and self._replay:
                if position := self._replay.return_to_common_step(local_steps, log):
                    self._feed.rewind_to(position)
                self._step_logger.rewind_to(live.number)
            if live.number <= self._saved_step:
                self.checkpointer.wait()
                return agreed_steps(self.checkpointer.folder, limit=1) == [live.number]
            self._step_logger.finish(flush=True)
            self._feed.log_all_loader_messages()
            check_params(self.monitoring.name, live.number, live.read())
            self._save(wait=True)
        except Exception as error:
            log(f"step {live.number} could not be saved after the error: {error}")
            return False
        log(f"step {live.number} was saved after an error; the run can resume from there")
        return True
