"""``fit``: trains with a step, a state and a checkpointer that the caller has created."""

import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jax.sharding import Mesh
from rich.console import Console

from jdml.runtime.console import default_console
from jdml.runtime.messages import run_on_rank0
from jdml.train.monitor.metrics_log import MetricsLog, RecentLog
from jdml.train.privacy.access import keep_console_private
from jdml.train.privacy.ledger import RunFolders
from jdml.train.privacy.resuming import continue_run
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import IfResharded, make_resumable
from jdml.train.running.loop import TrainingLoop
from jdml.train.running.positions import DataProgress
from jdml.train.running.recovery import IfNotFinite
from jdml.train.running.resuming import resume_data
from jdml.train.running.settings import EvalSettings, MonitorSettings, SaveSettings, StepHook
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.state import TrainState
from jdml.train.step.make import TrainStep


class FitResult(NamedTuple):
    """The result of :func:`fit`.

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
    restart_data: bool | None = None,
) -> FitResult:
    """Trains from ``state`` until ``state.step == num_steps``, or a privacy budget is spent.

    The metrics log gets one record per step, with:

    - ``step``, ``loss`` and the other metrics of the step, and the results of ``evaluate``;
    - ``seconds``, the time spent in steps since the start of the run, including the time before it
      was resumed, without compilation, evaluation and saving;
    - ``tokens_per_second``;
    - ``bytes_per_step`` and ``bytes_sent``, in the step and in total.

    The bytes are those that one device sends over mesh axes that include the worker axis, according
    to the compiled program. Exchanges that happen only on some steps count when they happen
    (``jdml.communicate.branch``). A collective in a loop of unknown length counts once. What an
    evaluation sends to other processes counts in its step. If the backend does not show the
    compiled program, both are NaN.

    If ``step`` takes several steps per call, each call gets that many batches. The log still has a
    record for each step, with an equal share of the call's time. Checkpoints, evaluations and stops
    happen after the call in which they are due.

    With ``make_step(..., local_steps=True)`` and workers in several processes, the processes do not
    wait for each other between rounds. The records are the same, but they are logged and checked
    later: after the first round that is at least ten steps after the last record, and before an
    evaluation, a checkpoint or a stop. The bytes of their all-gather count in that step.

    In multi-process CPU jobs, short steps are dispatched in groups if their batches can be read
    ahead. This changes neither the results nor the log (:mod:`jdml.train.running.call_groups`).

    The batches may have different shapes, such as bucketed lengths; the step is compiled when a
    shape first appears. See :func:`make_step` for what each process passes in a multi-process job.

    If the data, ``evaluate`` or ``between`` raises an error, the finished steps are saved before
    the error propagates. A resumed run first repeats an evaluation that has failed.

    Args:
      step: The step from :func:`jdml.train.make_step`.
      state: The training state from ``init`` or from a checkpoint.
      data: An iterator with ``state()``, already at the position that matches ``state``. Any other
        source that :func:`run` accepts resumes from the checkpoint of ``state.step``, if there is
        one.
      num_steps: Total number of steps of the run, including those before it was resumed.
      mesh: The mesh of the step.
      workers: The worker axis of the mesh, or a tuple of axes.
      checkpointer: Saves the run every ``save_every`` steps, at the end, and on Ctrl-C or SIGTERM.
        If only one process gets the signal, all of them still stop and save after the same step.
      save_every: Number of steps between checkpoints; 0 saves only at the end.
      evaluate: Function of the state that is called every ``eval_every`` steps and at the end. It
        is not called when a signal stops the run, because time may be short.
      eval_every: Number of steps between evaluations; 0 evaluates only at the end.
      log: Log that gets a record for each step.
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
        step time.
      peak_tokens_per_second: The rate at which the devices would compute at their peak. Records
        then have ``share_of_peak``, the model FLOPs utilization.
      counted_axes: Mesh axes besides the workers' whose bytes count, such as ``("fsdp",)``.
      if_resharded, restart_data: See :func:`run`.

    Raises:
      NotFiniteError: the loss is not finite, or a state to be saved has a NaN or an infinite
        parameter; or the run returned to the same checkpoint three times, or skipped all its steps
        or too many (:mod:`jdml.train.running.skips`).
      ValueError: the number of remaining steps is not a multiple of the steps per call, or the
        batches end too early.
      OSError: another run saves to the checkpointer's folder, or a save failed.
    """
    saving = SaveSettings(
        every=save_every,
        if_not_finite=if_not_finite,
        if_resharded=if_resharded,
        restart_data=restart_data,
    )
    monitoring = MonitorSettings(
        name=name,
        console=console or default_console(),
        profile=profile_calls,
        tokens_per_step=tokens_per_step,
        peak_tokens_per_second=peak_tokens_per_second,
        counted_axes=counted_axes,
    )
    if step.privacy is not None:
        run_on_rank0(lambda: keep_console_private(() if log is None else log.trackers))
    if checkpointer is not None:
        continue_run("fit", RunFolders.of_checkpointer(checkpointer.folder), step.privacy)
    live, progress = LiveState(step, state), DataProgress()
    if hasattr(data, "__next__") and hasattr(data, "state"):
        saving.reject_data_seeking("batches with state() are read from where they are")
    else:
        data, position = make_resumable(data), None
        if checkpointer is not None and live.number in checkpointer.steps():
            position = checkpointer.metadata(live.number)["data"] or None
        progress, messages = resume_data(data, live, position, num_steps, saving, monitoring.log)
        for message in messages:
            monitoring.log(message)
    loop = TrainingLoop(
        live=live,
        data=data,
        progress=progress,
        num_steps=num_steps,
        mesh=mesh,
        workers=workers,
        checkpointer=checkpointer,
        metrics_log=RecentLog() if log is None else log,
        profile_folder=profile,
        saving=saving,
        evaluation=EvalSettings(evaluate, eval_every),
        monitoring=monitoring,
        between=between,
    )
    finished = loop.run()
    return FitResult(live.read(), finished)
