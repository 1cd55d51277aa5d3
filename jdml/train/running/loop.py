"""The training loop: progress, metrics, evaluation, checkpoints and a clean stop."""

import dataclasses
import functools
import os
import signal
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh
from rich.console import Console

from jdml._checks import abridged
from jdml.runtime.messages import agree, all_gather, raising_in_all, report_failure
from jdml.runtime.stopping import stop_on_signals
from jdml.runtime.watchdog import set_status
from jdml.sharding.explicit import retyped
from jdml.sharding.platforms import platform
from jdml.train.monitor.metrics_log import MetricsLog, Row
from jdml.train.monitor.progress import ProgressDisplay
from jdml.train.monitor.progress import format_bytes as format_bytes
from jdml.train.monitor.rows import EVALUATION_FAILED, RowLogger
from jdml.train.monitor.trace import traced
from jdml.train.running import save_clock
from jdml.train.running.feed import BatchFeed
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import IfResharded, restore_position, resumable
from jdml.train.running.programs import CompiledSteps
from jdml.train.running.recovery import IfNotFinite, NotFiniteError, Rollback, check_params
from jdml.train.running.settings import (
    EvalSettings,
    HookResult,
    MonitorSettings,
    SaveSettings,
    StepHook,
    default_console,
)
from jdml.train.running.skips import SkipCounter
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.state import TrainState
from jdml.train.step.layers.stacked import outside_stacks
from jdml.train.step.make import TrainStep

_EVALUATION_DUE = "evaluation_due"
"""Marks a row whose evaluation a signal has put off until the run resumes."""


class FitResult(NamedTuple):
    """What :func:`fit` returns.

    Attributes:
      state: The training state after the last step.
      finished: False if the run was stopped (by Ctrl-C or SIGTERM) before ``num_steps``. A script
        should then exit with the status ``jdml.train.STOPPED``, which shows that the run is
        unfinished.
    """

    state: TrainState
    finished: bool


def fit(
    step: TrainStep,
    state: TrainState,
    data: Any,
    num_steps: int,
    *,
    mesh: Mesh,
    workers: str | tuple[str, ...] = "data",
    checkpointer: Checkpointer | None = None,
    save_every: int = 0,
    evaluate: Callable[[TrainState], dict[str, float]] | None = None,
    eval_every: int = 0,
    log: MetricsLog | None = None,
    tokens_per_step: int = 0,
    name: str = "training",
    console: Console | None = None,
    if_not_finite: IfNotFinite = "stop",
    profile: str | os.PathLike[str] | None = None,
    profile_calls: int = 3,
    between: StepHook | None = None,
    peak_tokens_per_second: float | None = None,
    counted_axes: Sequence[str] = (),
    if_resharded: IfResharded = "refuse",
) -> FitResult:
    """Trains from ``state`` until ``state.step == num_steps``.

    Each row of the log holds:

    - ``step``, ``loss`` and the other metrics of the step, and the results of ``evaluate``;
    - ``seconds``, the time spent in steps since the start of the run, including the time before it
      was resumed, without compilation, evaluation and saving;
    - ``tokens_per_second``;
    - ``bytes_per_step`` and ``bytes_sent``, in the step and in total.

    The bytes are those that one device sends over mesh axes that include the worker axis, according
    to the compiled program. Exchanges that happen only on some steps count when they happen
    (``jdml.communicate.branch``). A collective in a loop of unknown length counts once.

    If ``step`` takes several steps per call, it gets as many batches at once. The log still has a
    row for each step, with an equal share of the call's time. Checkpoints, evaluations and stops
    happen after the call in which they are due.

    With ``make_step(..., local_steps=True)`` and workers in several processes, the processes do not
    wait for each other between rounds. The rows are the same, but they are logged and checked
    later: after the first round that is at least ten steps after the last row, and before an
    evaluation, a checkpoint or a stop. The bytes of their all-gather count in that step.

    The batches may have a few different shapes, such as bucketed lengths; each is compiled when it
    first comes. :func:`make_step` says what each of several processes passes as its batch.

    If the data, ``evaluate`` or ``between`` raises an error, the finished steps are saved before it
    is passed on. A resumed run first repeats an evaluation that has failed.

    Args:
      step: The step from :func:`jdml.train.make_step`.
      state: The training state from ``init`` or from a checkpoint.
      data: Batches with ``state()``, at the position that belongs to ``state``; or any others that
        :func:`run` takes, which go on from the checkpoint of ``state.step`` if there is one.
      num_steps: Total number of steps of the run, including those before it was resumed.
      mesh: The mesh of the step.
      workers: The worker axis of the mesh, or a tuple of axes.
      checkpointer: Saves the run every ``save_every`` steps, at the end, and on Ctrl-C or SIGTERM.
        If only one process gets the signal, all of them still stop and save after the same step.
      save_every: Number of steps between checkpoints; 0 saves only at the end.
      evaluate: Function of the state that is called every ``eval_every`` steps and at the end. It
        is not called when a signal stops the run, because time may be short.
      eval_every: Number of steps between evaluations; 0 evaluates only at the end.
      log: Log that gets a row for each step.
      tokens_per_step: Number of tokens (or samples) in a global batch, for ``tokens_per_second``.
      name: Name shown before the progress bar.
      console: Where to print; by default the standard output of process 0.
      if_not_finite: What to do after a step whose loss is not finite: ``"stop"`` the run, or go
        ``"back"`` to the newest checkpoint and continue with the following batches. Such a state is
        never saved. ``make_step(..., skip_not_finite=True)`` skips such steps instead.
      profile: Folder for a trace by JAX's profiler, which starts at the third call of the step.
        View it with TensorBoard (``pip install xprof``) or at https://ui.perfetto.dev.
      profile_calls: Number of calls of the step to trace.
      between: Function that is called between steps, and may replace the state, change the step
        number or stop the run (:data:`jdml.train.running.settings.StepHook`). Its time counts as
        the step's.
      peak_tokens_per_second: The rate at which the devices would compute at their peak. Rows then
        have ``share_of_peak``, the model FLOPs utilization.
      counted_axes: Mesh axes besides the workers' whose bytes count, such as ``("fsdp",)``.
      if_resharded: See :func:`run`.

    Raises:
      NotFiniteError: the loss is not finite, or a state to be saved has a NaN or an infinite
        parameter; or the run returned to the same checkpoint three times, or skipped all its steps
        or too many (:mod:`jdml.train.running.skips`).
      ValueError: the number of remaining steps is not a multiple of the steps per call, or the
        batches end too early.
      OSError: another run saves to the checkpointer's folder, or a save failed.
    """
    saving = SaveSettings(every=save_every, if_not_finite=if_not_finite, if_resharded=if_resharded)
    if not (hasattr(data, "__next__") and hasattr(data, "state")):
        data, number = resumable(data), int(state.step)
        is_saved = checkpointer is not None and number in checkpointer.steps()
        if checkpointer and is_saved and (position := checkpointer.metadata(number)["data"]):
            restore_position(data, position, if_resharded)
    monitoring = MonitorSettings(
        name=name,
        console=console or default_console(),
        profile=profile_calls,
        tokens_per_step=tokens_per_step,
        peak_tokens_per_second=peak_tokens_per_second,
        counted_axes=counted_axes,
    )
    live = LiveState(step, state)
    loop = TrainingLoop(
        live=live,
        data=data,
        num_steps=num_steps,
        mesh=mesh,
        workers=workers,
        checkpointer=checkpointer,
        log=MetricsLog(None) if log is None else log,
        profile_folder=profile,
        saving=saving,
        evaluation=EvalSettings(evaluate, eval_every),
        monitoring=monitoring,
        between=between,
    )
    finished = loop.run()
    return FitResult(live.read(), finished)


def check_length(first: int, num_steps: int, per_call: int) -> None:
    """Raises ``ValueError`` if the steps that are left do not fill whole calls of the step."""
    if first < num_steps and (num_steps - first) % per_call:
        raise ValueError(
            f"fit: {num_steps - first} steps are left from step {first} to num_steps={num_steps}, "
            f"which is not a multiple of steps_per_call={per_call}. Set num_steps to "
            f"{first + -(-(num_steps - first) // per_call) * per_call}, or use another "
            "steps_per_call in make_step."
        )


class _Due(NamedTuple):
    """What the loop must do after a call of the step."""

    end: bool = False
    checkpoint: bool = False
    evaluation: bool = False
    evaluation_on_resume: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class TrainingLoop:
    """The loop that :func:`fit` describes. It keeps no state of its own, but advances ``live``.

    The checkpointer and the log are open, and ``evaluation.function`` takes the training state.
    """

    live: LiveState
    data: Any
    num_steps: int
    mesh: Mesh
    workers: str | tuple[str, ...]
    checkpointer: Checkpointer | None
    log: MetricsLog
    profile_folder: str | os.PathLike[str] | None
    saving: SaveSettings
    evaluation: EvalSettings
    monitoring: MonitorSettings
    between: StepHook | None
    _differing_metrics: set[str] = dataclasses.field(default_factory=set, init=False)

    @property
    def step(self) -> TrainStep:
        """The step that advances ``live``."""
        return self.live.step

    def run(self) -> bool:
        """Trains until the run is finished or stopped; returns whether it is finished."""
        live, saved = self.live, self.live.number
        live.stop_signal = 0
        self._agree_on_options(saved)
        self._catch_up_on_evaluation()
        if saved >= self.num_steps or self._stops_early():
            skips = SkipCounter(self.monitoring.name, self.step, self.log.rows)
            if fault := skips.nothing_trained(self.monitoring.name, saved):
                raise NotFiniteError(f"{fault}. {skips.advice} Begin again in a new folder.")
            return True
        rollback = Rollback(self.saving.if_not_finite, self.checkpointer, self.monitoring.console)
        check_length(saved, self.num_steps, self.step.steps_per_call)
        if self.checkpointer is not None:
            self.checkpointer.claim()
            self.checkpointer.track(self.step)
        # The compiled step has Auto axes. Only the user's functions get the caller's axis types.
        live.replace(retyped(live.read()), saved)
        logged = self.log.rows[-1] if self.log.rows else None
        self._hook(None, lambda: 0)
        if live.number < saved:  # the hook has set the step number back
            self.log.back_to(live.number)
        feed = BatchFeed(self.data, self.step, self.monitoring.say, self.checkpointer is not None)
        with feed.giving_position_to(live):
            stop = self._take_steps(feed, rollback, saved, logged)
        set_status(f"the end of {self.monitoring.name}")
        live.replace(self.step.for_caller(live.read()), live.number)
        finished = live.number == self.num_steps or self._stops_early()
        if not finished:
            live.stop_signal = stop
        elif stop:  # the run is complete, so the signal applies to the process
            signal.raise_signal(stop)
        return finished

    def _take_steps(
        self, feed: BatchFeed, rollback: Rollback, saved: int, logged: Row | None
    ) -> int:
        """Trains on from the checkpoint of step ``saved``; returns a signal that has come, or 0."""
        live, first, name = self.live, self.live.number, self.monitoring.name
        programs = CompiledSteps(live, self.mesh, self.workers, self.monitoring)
        last = self.num_steps - self.step.steps_per_call  # the step before the last call
        batch = feed.next(is_last=first >= last)
        programs.choose(self._for_step(), batch)
        feed.note_size(batch)
        clock = save_clock.SaveClock()
        if self.saving.by_clock:
            self.monitoring.say(save_clock.LINE)
        with (
            stop_on_signals() as stop_signal,
            ProgressDisplay(
                self.monitoring.console, name, first, self.num_steps, self.evaluation.every
            ) as bar,
            traced(live.advance, self.profile_folder, self.monitoring.profile) as advance,
        ):
            rows = RowLogger(self.step, self.log, bar, self.monitoring, logged)
            try:
                while True:
                    before, after = live.number, live.number + self.step.steps_per_call
                    set_status(f"step {after} of {name}", step=True, rare=before == first)
                    metrics = advance(programs.call, batch, feed.mark_used)
                    result = HookResult(outside_stacks(live.arrays), after)
                    try:
                        result = self._hook(metrics, stop_signal) or result
                    finally:  # the call is logged also if the hook fails
                        rows.add(
                            metrics,
                            self._with_epoch(result, feed, metrics),
                            programs.traffic,
                            programs.num_samples,
                        )
                    stop = stop_signal()
                    due = self._due(before, live.number, bool(stop), result.stop)
                    if any(due) and self.between is not None and self.step.placer.is_active:
                        decided = {"step": live.number, "stop": due.end}
                        agree(name, "results of between", decided, ValueError)
                    if self.saving.by_clock and clock.is_due_after(self.step.steps_per_call):
                        due = due._replace(checkpoint=True)
                    try:
                        due = self._log_and_check(rows, due)
                    except NotFiniteError as error:
                        rollback.go_back(error, live, bool(stop), rows.skips.advice)
                        saved = live.number
                        self._hook(None, stop_signal)
                        rows.back_to(live.number)
                        due = _Due()
                    if any(due):
                        feed.show_notes_of_all()
                    # The hook may have set the step number back behind the newest checkpoint.
                    if due.checkpoint and live.number > saved:
                        saved = live.number
                        with clock.saving():
                            self._save(wait=due.end)
                        rows.restart_clock()
                    elif self.checkpointer is not None:
                        self.checkpointer.check()  # a save in the background may have failed
                    if due.end:
                        return stop or stop_signal()  # also one during the last evaluation
                    batch = feed.next(is_last=live.number >= last)
                    if programs.choose(self._for_step(), batch):
                        feed.note_size(batch)
                        rows.restart_clock()
            except (Exception, SystemExit) as error:
                if live.number > max(saved, first) and not isinstance(error, NotFiniteError):
                    self._save_after_error(error, feed, rows)
                raise

    def _agree_on_options(self, first: int) -> None:
        """Compares the processes' options, because a difference would make them deadlock."""
        options = {
            "state.step": first,
            "num_steps": self.num_steps,
            "has a checkpointer": self.checkpointer is not None,
            "save_every": None if self.saving.by_clock else self.saving.every,
            "if_not_finite": self.saving.if_not_finite,
            "has evaluate": self.evaluation.function is not None,
            "eval_every": self.evaluation.every,
            "patience": self.evaluation.patience,
            "host_batch": self.step.placer.host_batch,
        }
        if self.step.placer.is_active:
            agree(self.monitoring.name, "options", options)

    @functools.cached_property
    def _runs_ahead(self) -> bool:
        """Whether the devices compute one call while the host logs the call before it."""
        if platform(self.mesh) != "cpu":
            return True
        # A NaN is then seen one call later, which a hook or a return to a checkpoint would notice.
        is_plain = self.between is None and self.saving.if_not_finite == "stop"
        return is_plain and self.mesh.size == 1

    def _for_step(self) -> Any:
        """The state in the form that the next call gets; a hook reads it after every call."""
        return self.live.for_step() if self.between is None else self.live.read()

    def _hook(self, metrics: Any, stop_signal: Callable[[], int]) -> HookResult | None:
        """Calls the hook, if there is one, and takes its state."""
        if self.between is None:
            return None
        state = self.live.read()
        result = self.between(self.step.for_caller(state), self.live.number, metrics, stop_signal)
        if result is None:  # it has only read
            return None
        self.live.replace(state if result.state is state else retyped(result.state), result.step)
        return result

    def _with_epoch(self, result: HookResult, feed: BatchFeed, metrics: Any) -> HookResult:
        """Adds the loader's epoch to the row, unless the caller may count epochs itself."""
        if feed.epoch is None or self.monitoring.of_step is not None or "epoch" in metrics:
            return result
        return result._replace(row={"epoch": round(feed.epoch, 6), **result.row})

    def _due(self, before: int, number: int, has_signal: bool, hook_stops: bool) -> _Due:
        finished, keeps_best = number == self.num_steps, self.evaluation.best is not None
        end = finished or has_signal or hook_stops
        saves = end or _crosses_multiple(before, number, self.saving.every)
        is_regular = _crosses_multiple(before, number, self.evaluation.every)
        # After a signal time may be short, but the choice of the best model needs each evaluation.
        evaluates = finished or (keeps_best and not has_signal if end else is_regular)
        return _Due(
            end,
            checkpoint=saves and self.checkpointer is not None,
            evaluation=evaluates and self.evaluation.function is not None,
            evaluation_on_resume=keeps_best and is_regular and not evaluates,
        )

    def _log_and_check(self, rows: RowLogger, due: _Due) -> _Due:
        """Logs a call and its evaluation; raises ``NotFiniteError`` if the run cannot go on."""
        evaluate = self._evaluate if due.evaluation else None
        rows.finish(any(due), evaluate, ahead=int(self._runs_ahead and not any(due)))
        if due.evaluation_on_resume:
            self._replace_last_row(self.log.rows[-1] | {_EVALUATION_DUE: True})
        if due.evaluation and self.evaluation.needs_checkpoint():
            due = due._replace(checkpoint=True)
        name, number = self.monitoring.name, self.live.number
        is_finished = number == self.num_steps
        if due.evaluation and self._stops_early():
            due = due._replace(end=True, checkpoint=self.checkpointer is not None)
            is_finished = True
        if is_finished and (fault := rows.skips.nothing_trained(name, number)):
            raise NotFiniteError(fault)
        if due.checkpoint or due.end:
            check_params(name, number, self.live.read())
        return due

    def _stops_early(self) -> bool:
        return self.evaluation.stop_when is not None and self.evaluation.stop_when(self.log.rows)

    def _evaluate(self) -> dict[str, Any]:
        assert self.evaluation.function is not None
        state = self.step.for_caller(self.live.read())
        evaluate = functools.partial(self.evaluation.function, state)
        metrics = raising_in_all(evaluate, "an evaluation") or {}
        own = {name: x.tolist() if hasattr(x, "tolist") else x for name, x in metrics.items()}
        if not self.step.placer.is_active:
            return own
        # The log decides when a run stops early, so all processes need the same one.
        first, *others = all_gather(own, "the results of an evaluation")
        # repr, because NaN does not equal itself
        names = {name for x in others for name in x if repr(x[name]) != repr(first.get(name))}
        if new := sorted(names - self._differing_metrics):
            self._differing_metrics.update(new)
            self.monitoring.say(
                f"evaluate gives each process another {abridged(new, 3)}, and the run uses that of "
                "process 0; for one value of all rows, pass the same batches in all processes"
            )
        return first

    def _catch_up_on_evaluation(self) -> None:
        row = dict(self.log.rows[-1]) if self.log.rows else {}
        is_missing = row.pop(EVALUATION_FAILED, False) or row.pop(_EVALUATION_DUE, False)
        if is_missing and row["step"] == self.live.number and self.evaluation.function:
            self._replace_last_row(row | self._evaluate())

    def _replace_last_row(self, row: Row) -> None:
        self.log.back_to(row["step"] - 1)
        self.log.append(row)

    def _save(self, wait: bool) -> None:
        assert self.checkpointer is not None
        live = self.live
        self.log.flush()  # a resumed run needs all rows up to its checkpoint
        if self.checkpointer.last_record.get("step") != live.number:  # a hook may have saved it
            self.checkpointer.save(live.number, live.read(), data=live.position())
        if self.saving.on_save is not None:
            self.saving.on_save()
        if wait:
            self.checkpointer.wait()

    def _save_after_error(self, cause: BaseException, feed: BatchFeed, rows: RowLogger) -> None:
        """Saves the finished steps if it can; the caller's error stays the one that is raised."""
        number = self.live.number
        if self.checkpointer is None or not report_failure(cause, f"an error after step {number}"):
            return
        # After a save has failed in one process, Orbax waits for it in the others, for hours.
        if jax.process_count() > 1 and any(all_gather(self.checkpointer.has_failed, "a last save")):
            return
        try:
            rows.finish(now=True)
            feed.show_notes_of_all()
            check_params(self.monitoring.name, number, self.live.read())
            self._save(wait=True)
        except Exception as error:
            self.monitoring.say(f"step {number} could not be saved after the error: {error}")
        else:
            self.monitoring.say(f"step {number} was saved after an error; a resume goes on there")


def _crosses_multiple(before: int, number: int, every: int) -> bool:
    return every > 0 and number // every > before // every
