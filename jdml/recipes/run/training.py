"""Calls ``Trainer.fit`` and ``Trainer.evaluate`` with the data and the options of a job."""

import functools
import itertools
import os
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jdml.recipes.data.documents import TokenizedDataset
from jdml.recipes.export.save import keep_tokenizer
from jdml.recipes.job import StoppedError
from jdml.recipes.job.job import Fit, Job
from jdml.recipes.layout.layout import flops_per_token, peak_flops
from jdml.recipes.methods import learning_rate
from jdml.recipes.resolve.run_metadata import keep_options, newest_record
from jdml.train import RunResult
from jdml.train.monitor.log_rows import accepts_lazy_rows, find_row, summarize
from jdml.train.running.recovery import NotFiniteError, with_advice
from jdml.train.running.result import get_lazy_rows
from jdml.train.running.settings import RunKeywords
from jdml.trainer import Trainer
from jdml.trainer.trainer import describe_new_exchange


def evaluate(job: Job[Any], trainer: Trainer) -> dict[str, float]:
    """Returns ``val_loss``, or ``train_loss`` without validation data, on fixed batches.

    With several validation datasets, the result also has ``val_loss/<name>`` for each.
    """
    data = job.data
    batch_size = job.layout.eval_batch
    sharding = job.layout.data_sharding
    max_batches = job.options.eval_batches * job.options.accumulate
    metrics = trainer.evaluate(data.eval_batches(batch_size, sharding).one_epoch(max_batches))
    if isinstance(data, TokenizedDataset) and len(data.held_out) > 1:
        names = [os.path.basename(x.name) for x in data.held_out]
        for dataset, basename in zip(data.held_out, names, strict=True):
            batches = data.eval_batches(batch_size, sharding, only=dataset).one_epoch(max_batches)
            name = basename if names.count(basename) == 1 else dataset.name
            metrics[f"loss/{name}"] = trainer.evaluate(batches)["loss"]
    return {_prefix(job) + name: x for name, x in metrics.items()}


def _prefix(job: Job[Any]) -> str:
    return "val_" if job.data.held_out else "train_"


def has_risen(rows: Sequence[dict[str, Any]], patience: int) -> bool:
    """Whether the last ``patience`` validation losses of a log are all clearly above its lowest."""
    losses = [x["val_loss"] for x in summarize(rows).outline if x.get("val_loss") is not None]
    if not (patience and losses):
        return False
    newest_first = (x["val_loss"] for x in reversed(rows) if x.get("val_loss") is not None)
    recent = list(itertools.islice(newest_first, patience))[::-1]
    # The margin is 1%, but at least 0.01, because a loss near 0 varies by more than 1%.
    return min(recent) > min(losses) + 0.01 * max(min(losses), 1)


def fit(job: Job[Any], trainer: Trainer) -> tuple[RunResult, dict[str, Any]]:
    """Trains or resumes a job. The initial model's trainable arrays are donated.

    Returns:
      The result, and the evaluation of its parameters with the ``bytes_sent`` of the whole run.

    Raises:
      StoppedError: a signal has stopped the run.
    """
    options = job.options
    resumed_at = newest_record(job.folder).get("step", 0)
    for line in [] if resumed_at else describe_new_exchange(trainer):
        job.console.print(line)

    def save_run_metadata() -> None:
        keep_tokenizer(job.folder, job.files)
        if jax.process_index() == 0:
            for folder in {job.folder, job.results}:
                keep_options(options, folder)

    run: Fit = functools.partial(trainer.fit, job.batches(), job.folder, job.num_steps)
    for extension in job.extensions:
        run = extension.wrap(run, job)
    patience = options.early_stopping
    stop_when = accepts_lazy_rows(functools.partial(has_risen, patience=patience))
    try:
        result = run(
            on_evaluation=functools.partial(evaluate, job),
            metric_prefix=_prefix(job),
            eval_every=options.eval_every or 0,
            best="val_loss" if options.best else None,
            stop_when=stop_when if patience else None,
            on_start=save_run_metadata,
            donate=True,
            plot=False,  # the report has the plot
            **job.saving() | _monitoring(job),
        )
    except NotFiniteError as error:
        dtype_option = "--dtype" if options.fine_tuning else "--model.dtype"
        raise with_advice(error, _advice_after_nan(job), dtype_option) from None
    if not result.finished:
        line = f"Stopped and saved in {options.out}; run the same command again to continue."
        job.console.print(line)
        raise StoppedError(line)
    rows = get_lazy_rows(result)
    # If no new step was taken, evaluate again: the log may have no evaluation of this step, or one
    # on different validation data.
    if result.step <= resumed_at:
        return result, rows[-1] | evaluate(job, trainer) | {"step": result.step}
    record = find_row(rows, result.step)
    assert record is not None
    if f"{_prefix(job)}loss" not in record:  # a spent privacy budget has ended the run
        record |= evaluate(job, trainer)
    return result, record | {"bytes_sent": rows[-1]["bytes_sent"]}


def _advice_after_nan(job: Job[Any]) -> str:
    advice = "Check the data, or start a run with a lower --learning-rate"
    if job.options.is_private or job.options.if_not_finite != "stop":
        return f"{advice}."
    return (
        f"{advice}; or skip such steps (--if-not-finite skip), or continue from a checkpoint with "
        "other batches (--if-not-finite back)."
    )


def _monitoring(job: Job[Any]) -> RunKeywords:
    """Returns the ``fit`` keywords for logging, trackers and profiling."""
    layout = job.layout
    peak = peak_flops(job.layout)
    token_flops = flops_per_token(job.model_config, layout.seq_len, bool(layout.work.adapters))
    schedule = jax.jit(jax.vmap(learning_rate(job.options.schedule, job.num_steps)))
    rates = np.asarray(schedule(np.arange(job.num_steps)))

    def of_step(step: int) -> dict[str, float]:
        record = {"learning_rate": float(rates[step - 1])}
        if job.takes_every_step:
            record["epoch"] = round(step * min(job.passes) / job.num_steps, 6)
        return record

    return RunKeywords(
        of_step=of_step,
        name=job.name,
        console=job.console,
        trackers=job.options.trackers(job.folder, job.name),
        profile=job.options.profile,
        peak_tokens_per_second=peak and peak / token_flops,
        counted_axes=[axis for axis in ("stage", "fsdp") if getattr(layout.sizes, axis) > 1],
    )
