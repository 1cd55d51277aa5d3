"""``run``: manages a complete training run in a folder.

It locks the folder, restores the newest checkpoint or initializes a state, positions the data,
opens the metrics log, runs ``TrainingLoop``, and returns the final or the best model.
``Trainer.fit`` uses the same code through :func:`run_with_settings`.
"""

import contextlib
import dataclasses
import functools
import inspect
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Unpack

import jax

from jdml._checks import can_take
from jdml._typing import PyTree
from jdml.runtime import storage
from jdml.runtime.messages import agree, run_on_rank0
from jdml.runtime.wording import counted
from jdml.sharding.multihost.weights import sync_across_hosts
from jdml.sharding.paths import leaves_with_paths
from jdml.train.monitor.log_rows import call_with_rows, needs_list
from jdml.train.monitor.metrics_log import MetricsLog, Row, open_metrics
from jdml.train.privacy.access import keep_console_private
from jdml.train.privacy.guarantee import PrivacyGuarantee
from jdml.train.privacy.ledger import RunFolders
from jdml.train.privacy.resuming import continue_run
from jdml.train.running import recovery
from jdml.train.running.best_model import BestModelKeeper, find_mode, get_model
from jdml.train.running.finished import FinishedRunGuard
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import make_resumable
from jdml.train.running.loop import TrainingLoop
from jdml.train.running.result import RunResult, make_result
from jdml.train.running.resuming import resume_data
from jdml.train.running.schedule import check_length
from jdml.train.running.settings import (
    EvalSettings,
    MonitorSettings,
    Resume,
    RunKeywords,
    SaveSettings,
    StepHook,
    find_num_kept,
    group_options,
)
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.state import TrainState
from jdml.train.step.make import Step, TrainStep


def run(
    made: Step,
    params: PyTree,
    batches: Any,
    folder: str | os.PathLike[str],
    num_steps: int,
    **options: Unpack[RunKeywords],
) -> RunResult:
    """Trains until ``num_steps``, from the newest checkpoint in ``folder`` if there is one.

    The folder gets ``checkpoints/`` and ``metrics.jsonl`` (:func:`fit` describes its records).
    Every process of a job makes the same call. If the run resumes with a different number of
    workers, each starts from the mean of the former workers' models and optimizer states. With a
    schedule-free optimizer, ``evaluate`` and the result get its evaluation weights.

    Examples:
      >>> import tempfile, jax.numpy as jnp, optax
      >>> from rich.console import Console
      >>> from jdml.aggregate import mean_gradients
      >>> from jdml.sharding import make_mesh
      >>> from jdml.train import make_step, run
      >>> def loss_fn(params, batch, key):
      ...     return jnp.mean((params["w"] - batch) ** 2), {}
      >>> tx = optax.chain(mean_gradients("data"), optax.sgd(0.25))
      >>> made = make_step(loss_fn, tx, make_mesh({"data": -1}))
      >>> params, batches = {"w": jnp.zeros(())}, lambda number: jnp.ones(64)
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     for steps in (1, 3):  # the second call resumes from the checkpoint of the first
      ...         result = run(made, params, batches, folder, steps, console=Console(quiet=True))
      ...         print(result.params["w"])
      0.5
      0.875

    Args:
      made: The result of :func:`make_step`.
      params: The initial parameters.
      batches: A function from the number of a step, from 0, to its batch; an iterator with
        ``state()`` and ``restore(state)``, such as :class:`jdml.text.Batches`; a dataset,
        loader or iterator of Grain; a list; or an iterable with ``state_dict()`` and
        ``load_state_dict``. Any other iterable, such as a generator, is resumed by reading the used
        batches of its epoch again.
      folder: A folder for this run only, on a disk or in a bucket.
      num_steps: Steps of the whole run. A larger number continues a finished run.

    Keyword Args:
      key: Typed key or seed for the random numbers of the steps; by default 0.
      model_state: The model's state at the start, if ``make_step`` got ``model_state``.
      evaluate: Function from all parameters, without a worker dim, to metrics. If the model has a
        state, that is its second argument.
      eval_every: Steps between evaluations; 0, the default, evaluates only at the end.
      save_every: Steps between checkpoints, by default 100; 0 saves only when the run ends.
      keep: Number of checkpoints to keep; by default 2. A resumed run keeps its value.
      keep_every: Also saves at the multiples of this number of steps, and never removes those
        checkpoints. A resumed run keeps its value; 0 turns it off for later steps.
      restart_data: True starts the data at its first batch, and keeps the training state. False
        applies the saved position as it is. By default a loader restarts if it is another dataset,
        and otherwise continues after the examples that were read, also with another batch size.
        If it cannot find them, as after an unseeded shuffle, it begins that epoch again.
      skip_batches: The number of batches to skip before the first step, as after a loss spike. Like
        ``restart_data=True`` it acts once, so the same call resumes without skipping more.
      best: A metric of ``evaluate``. The parameters for which it was best are kept in
        ``best/``, and a finished run returns them. If ``best`` is first given when a run is
        resumed, the earlier parameters are gone; a message reports if they were better.
      best_mode: Whether the smallest (``"min"``) or largest (``"max"``) value is best. It is needed
        unless the metric is a loss. A resumed run keeps its mode.
      config, defaults_of, may_change: The settings that a resumed run must share with its
        checkpoint; see :class:`Checkpointer`.
      resume: ``"never"`` raises if the folder has a checkpoint, and ``"must"`` if it has none. The
        default, ``"auto"``, accepts both.
      if_finished: With ``"compare"``, the default, a run that has no step left raises an error if
        the script changes its data, key or initial weights, or a Trainer's loss or optimizer.
        ``"return"`` returns the run's model without this check.
      residual: See :meth:`Checkpointer.restore`.
      if_resharded: What to do if another number of processes resumes the run, and they read other
        shards of a loader's data than those whose positions were saved. ``"refuse"``, the default,
        raises an error that explains what would be repeated; ``"restart"`` begins the epoch again;
        ``"continue"`` gives all processes the saved position, if all had the same.
      trackers: Further destinations of the metrics. In a private run they get none that depend on
        the data, unless they are wrapped in :class:`WithPrivateMetrics`.
      profile: Number of calls of the step that JAX's profiler traces into ``profile/``.
      tokens_per_step: See :func:`fit`; by default ``batches.tokens_per_batch``, if it has that.
      donate: Whether to delete the trained arrays of ``params`` once the run has copied them, which
        saves their memory.
      stop_when: Called with the log's records after each evaluation, and when the run resumes. If
        it returns True, the run is finished.
      of_step: Function from a step number to extra entries for that step's log record.
      on_start: Called by every process once the run has locked its folder, to write other files
        there.
      if_not_finite, peak_tokens_per_second, name, console, between, counted_axes: See :func:`fit`.

    Raises:
      ValueError: the folder holds another run or does not match ``resume``, or the batches end too
        early. As after any error of the data or of ``evaluate``, the finished steps are saved.
      OSError: another run uses the folder, or a save failed.
      NotFiniteError: see :func:`fit`.
    """
    return run_with_settings(
        made, params, batches, folder, num_steps, **group_options("run", options)
    )


StartFn = Callable[[Checkpointer, jax.Array | int], tuple[LiveState, list[str]]]
"""A function from the locked checkpointer and the random key to the starting state and messages."""


def run_with_settings(
    step_fns: Step,
    params: PyTree,
    batches: Any,
    folder: str | os.PathLike[str],
    num_steps: int,
    *,
    saving: SaveSettings,
    evaluation: EvalSettings,
    monitoring: MonitorSettings,
    key: jax.Array | int = 0,
    model_state: PyTree = (),
    between: StepHook | None = None,
    donate: bool = False,
    begin: StartFn | None = None,
    is_island: bool = False,
) -> RunResult:
    """Implements :func:`run`, with the options grouped into settings objects.

    A caller that manages the training state itself supplies it through ``begin``. ``params`` may
    then be abstract.
    """
    _, step = step_fns
    root = storage.as_path(folder)
    data = make_resumable(batches)
    # 1. Validate the options and the folder before anything is written.
    _check_processes(step, saving, evaluation)
    _check_saving(step, saving)
    if step.privacy is not None:
        run_on_rank0(lambda: keep_console_private(monitoring.trackers))
    init_args = {"params": params, "key": key, "model_state": model_state}
    # This is also needed on a resume, because frozen parameters are not in the checkpoint.
    init_args = sync_across_hosts("run", init_args, step.mesh)
    check_resume(_open_checkpointer(root / "checkpoints", saving, read_only=True), saving.resume)
    open_metrics(root / "metrics.jsonl")  # raises if the file is not a metrics log
    if evaluation.best is not None:
        _open_checkpointer(root / "best", saving, read_only=True)  # raises if it is another run's
        mode = evaluation.best_mode or find_mode(root / "best", evaluation.best, monitoring.log)
    with contextlib.ExitStack() as stack:
        # 2. Lock the folder, and restore or initialize the state. `live` holds the current training
        # state, and `live.number` is the number of completed steps.
        keep = find_num_kept(root / "checkpoints") if saving.keep is None else saving.keep
        checkpointer = stack.enter_context(
            _open_checkpointer(
                root / "checkpoints", saving, keep=keep, keep_every=saving.keep_every
            )
        )
        checkpointer.claim()
        continue_run("run", RunFolders.of_run(checkpointer.folder.parent), step.privacy)
        if begin is None:
            live, messages = _restore_or_init(step_fns, checkpointer, saving, donate, **init_args)
        else:
            live, messages = begin(checkpointer, init_args["key"])
        if is_island or evaluation.function is not None:
            step.schedule_free.check("run", is_island)
        first_step, is_resumed = live.number, checkpointer.latest_step() is not None
        # 3. Move the data to its saved position, and report where the run resumes.
        position = (live.position() or {}) if is_resumed else None
        if is_island:  # An island takes its state from its job.
            saving = dataclasses.replace(saving, if_finished="return")
        guard = FinishedRunGuard(checkpointer, live, data, saving)
        if guard.saved_stop:
            guard.compare_data(num_steps)
        stop_options = [num_steps, evaluation.patience]
        if evaluation.patience and guard.saved_stop == stop_options:
            guard.check(num_steps)
        progress, data_messages = resume_data(
            data, live, position, num_steps, saving, monitoring.log
        )
        is_rewound, needs_more_epochs = progress.origin is not None, False
        if (epochs := saving.epochs) is not None:
            # The offset accounts for epochs that had another length before the run resumed.
            epochs.offset = progress.epoch_offset
            left = epochs.last_step(num_steps) - first_step
            needs_more_epochs = epochs.ends_run and (left < 0 or (left == 0 and is_rewound))
            num_steps = max(epochs.last_step(num_steps), first_step if epochs.offset else 0)
            if evaluation.every == epochs.steps_per_epoch:
                evaluation = dataclasses.replace(evaluation, offset=epochs.offset)
        if first_step >= num_steps:
            guard.compare_data(num_steps)
            guard.check(num_steps)
        if is_resumed:
            if needs_more_epochs:
                messages.append(
                    "nothing is trained: epochs= is the total, including the epochs before this "
                    "checkpoint; raise it to continue"
                )
            elif first_step > num_steps:
                messages.append(
                    f"the checkpoint overrides num_steps={num_steps}: nothing is trained or "
                    "undone; for a shorter run, give another folder"
                )
            elif first_step == num_steps and saving.config is None:
                messages.append("this run is finished, so nothing is trained")
            for message in (f"resumed at step {first_step} of {num_steps}", *messages):
                monitoring.log(message)
        for message in data_messages:
            monitoring.log(message)
        check_length(first_step, num_steps, step.steps_per_call)
        if saving.on_start is not None:
            saving.on_start()

        # 4. Open the metrics log and the checkpoints of the best model, and train.
        metrics_log = stack.enter_context(
            MetricsLog(
                root / "metrics.jsonl", first_step, jax.process_index() == 0, monitoring.trackers
            )
        )
        if needs_list(evaluation.stop_when):
            metrics_log.keep_all_rows()
        best = None
        if evaluation.best is not None:
            best_checkpointer = stack.enter_context(_open_checkpointer(root / "best", saving))
            best_checkpointer.about_model = checkpointer.about_model
            best = BestModelKeeper(best_checkpointer, evaluation.best, mode, monitoring.log)
            recheck_fn = evaluation.recheck and functools.partial(
                _evaluate_model, evaluation.recheck, step
            )
            best.resume(
                live, metrics_log.lazy_rows, recheck_fn, is_finished=first_step >= num_steps
            )
        tokens = monitoring.tokens_per_step or getattr(data, "tokens_per_batch", 0)
        last_model: dict[int, PyTree] = {}
        evaluation_in_loop = _wrap_evaluation(
            evaluation,
            live,
            best,
            num_steps,
            last_model,
            on_stop=lambda: guard.call.update(stopped_early=stop_options),
        )
        finished = TrainingLoop(
            live=live,
            data=data,
            progress=progress,
            num_steps=num_steps,
            mesh=step.mesh,
            workers=step.workers,
            checkpointer=checkpointer,
            metrics_log=metrics_log,
            profile_folder=root / "profile" if monitoring.profile else None,
            saving=saving,
            evaluation=evaluation_in_loop,
            monitoring=dataclasses.replace(monitoring, tokens_per_step=tokens),
            between=between,
        ).run()
        if finished and live.number == first_step < num_steps:  # An earlier call had stopped early.
            guard.check(num_steps)
        # 5. Return the last model, or the best one if it is tracked and no signal stopped the run.
        model, model_step = last_model.pop(live.number, None) or get_model(live), live.number
        is_uninterrupted = not live.stop_signal
        del live  # frees the optimizer state before the best model is loaded
        if is_uninterrupted and best is not None:
            if model_step < num_steps and 0 < evaluation.patience <= best.count_evals_since_best(
                metrics_log.lazy_rows
            ):
                misses = counted(best.count_evals_since_best(metrics_log.lazy_rows), "evaluation")
                monitoring.log(
                    f"stopped early at step {model_step}, after {misses} without a better "
                    f"{evaluation.best}; raise patience= to continue"
                )
            model, model_step = best.select_model(model_step, model)
            monitoring.log(best.summary(model_step, metrics_log.lazy_rows, is_rewound))
    return make_result(
        step.with_frozen(model["params"]),
        model["model_state"],
        metrics_log.lazy_rows,
        finished,
        model_step,
    )


def _restore_or_init(
    step_fns: Step,
    checkpointer: Checkpointer,
    saving: SaveSettings,
    donate: bool,
    params: PyTree,
    key: jax.Array | int,
    model_state: PyTree,
) -> tuple[LiveState, list[str]]:
    """Returns the newest checkpoint's state or a new state, and messages about script changes."""
    init_state, step = step_fns
    abstract = init_state.abstract(params, key, model_state)
    is_new = checkpointer.latest_step() is None
    if is_new:
        checkpointer.check_room(abstract)
        state = jax.block_until_ready(init_state(params, key, model_state))
    checkpointer.track(step, params, key, model_state)
    if donate:
        delete_trainable_arrays(params, abstract.params)
    position, messages, guarantee = None, list[str](), PrivacyGuarantee()
    if not is_new:
        state, position, messages = recovery.resume(checkpointer, abstract, step, saving.residual)
        intact = set(checkpointer.steps()) - checkpointer.damaged
        guarantee = PrivacyGuarantee.from_record(checkpointer.metadata(max(intact)))
    live = LiveState(step, state, position)
    guarantee.check_continuation("run", checkpointer.folder.parent, live.number, step.privacy)
    guarantee.warn_if_void("run", live.number)
    checkpointer.about_model = guarantee.continue_from(live.number, step.privacy).to_record(
        step.privacy
    )
    return live, messages


def _check_saving(step: TrainStep, saving: SaveSettings) -> None:
    if step.privacy is not None:
        saving.reject_data_seeking("a private run draws each batch at random, and counts them")
    if (saving.keep_every or 0) % step.steps_per_call:
        raise ValueError(
            f"run: keep_every is {saving.keep_every}; expected a multiple of "
            f"steps_per_call={step.steps_per_call}."
        )


def _check_processes(step: TrainStep, saving: SaveSettings, evaluation: EvalSettings) -> None:
    """Checks that all processes are in the mesh and have equal options, since all of them save."""
    if jax.process_count() > 1 and not step.placer.is_active:
        raise ValueError(
            f"run: the mesh {dict(step.mesh.shape)} has no device of some of the "
            f"{jax.process_count()} processes. Build it from all devices, as in "
            "make_mesh({'data': -1}), or start fewer processes."
        )
    names: tuple[str, ...] = ("keep", "keep_every", "resume", "residual", "if_resharded")
    names += ("restart_data", "skip_batches", "if_finished")
    options = {name: getattr(saving, name) for name in names}
    agree("run", "options", options | {"best": evaluation.best, "best_mode": evaluation.best_mode})


def _open_checkpointer(
    folder: Path, saving: SaveSettings, keep: int = 1, **options: Any
) -> Checkpointer:
    return Checkpointer(
        folder,
        saving.config,
        keep=keep,
        **options,
        defaults_of=saving.defaults_of,
        may_change=saving.may_change,
    )


def _wrap_evaluation(
    evaluation: EvalSettings,
    live: LiveState,
    best: BestModelKeeper | None,
    num_steps: int,
    last_model: dict[int, PyTree],
    on_stop: Callable[[], None],
) -> EvalSettings:
    """Returns settings that also track the best model and apply early stopping.

    The model of step ``num_steps`` is cached in ``last_model``, so that it need not be averaged
    over the workers again. ``on_stop`` is called when the run stops early.
    """
    if (function := evaluation.function) is None:
        return evaluation

    def evaluate(_: TrainState) -> dict[str, float]:
        model = get_model(live)
        if live.number == num_steps:
            last_model[num_steps] = model
        metrics = _evaluate_model(function, live.step, model)
        if best is not None:
            best.save_if_best(live, model, metrics)
        return metrics

    def stop_when(rows: Sequence[Row]) -> bool:
        stops = best is not None and 0 < evaluation.patience <= best.count_evals_since_best(rows)
        if not stops and (user_stop_when := evaluation.stop_when) is not None:
            # The logged times differ between processes, so process 0 decides for all.
            stops = run_on_rank0(lambda: bool(rows and call_with_rows(user_stop_when, rows)))
        if stops:
            on_stop()
        return stops

    def needs_checkpoint() -> bool:
        return best is not None and evaluation.saves_with_best and best.is_best_step(live.number)

    return dataclasses.replace(
        evaluation, function=evaluate, stop_when=stop_when, needs_checkpoint=needs_checkpoint
    )


def _evaluate_model(
    function: Callable[..., Any], step: TrainStep, model: PyTree
) -> dict[str, float]:
    arguments = [step.with_frozen(model["params"])]
    # If the model state is empty, the function may or may not have a parameter for it.
    if jax.tree.leaves(model["model_state"]) or not can_take(inspect.unwrap(function), 1):
        arguments.append(model["model_state"])
    return function(*arguments)


def delete_trainable_arrays(params: PyTree, trained: PyTree) -> None:
    """Frees the arrays of ``params`` whose paths also occur in ``trained``."""
    paths = {path for path, _ in leaves_with_paths(trained)}
    for path, leaf in leaves_with_paths(params):
        if path in paths and isinstance(leaf, jax.Array):
            leaf.delete()


def check_resume(checkpointer: Checkpointer, resume: Resume) -> None:
    """Raises ``ValueError`` if a run's checkpoints do not match ``resume``."""
    latest, where = checkpointer.latest_step(), checkpointer.folder.parent
    if resume not in ("auto", "never", "must"):
        raise ValueError(f"resume must be auto, never or must, got {resume!r}.")
    if latest is not None and resume == "never":
        raise ValueError(
            f"{where} already contains a run (step {latest}), which --resume never does not "
            "continue. Choose another --out."
        )
    if latest is None and resume == "must":
        raise ValueError(f"{where} contains no checkpoint to resume; leave out --resume must.")
