"""Validates a training job and prints its plan and warnings, before any weights are loaded."""

import warnings
from collections.abc import Iterator
from typing import Any

from jdml.migrations.text import check_same_bytes
from jdml.recipes.export.byte_tokenizer import ByteTokenizer
from jdml.recipes.export.save import check_results
from jdml.recipes.job.job import Job
from jdml.recipes.layout.devices import lacks_bfloat16
from jdml.recipes.methods import method_advice
from jdml.recipes.resolve.run_metadata import newest_record
from jdml.recipes.run.training import has_risen
from jdml.runtime.messages import run_on_rank0
from jdml.runtime.wording import counted
from jdml.sharding.platforms import first_device
from jdml.text import DataWarning
from jdml.train import Checkpointer
from jdml.train.monitor.metrics_log import open_metrics
from jdml.train.saving.file_lock import check_free
from jdml.train.saving.folder import LOCK


def check_job(job: Job[Any]) -> None:
    """Raises for unusable options, or a checkpoint with other options or data. Writes nothing."""
    saving, batches = job.saving(), job.batches()
    saved = Checkpointer(  # opening a folder compares the configurations
        job.folder / "checkpoints",
        saving["config"],
        read_only=True,
        defaults_of=saving["defaults_of"],
        may_change=(*saving["may_change"], "island", "weights"),  # these are known only later
    )
    patience = job.options.early_stopping
    has_stopped = patience and has_risen(open_metrics(job.folder / "metrics.jsonl"), patience)
    # Check that the run may overwrite its saved model. A finished run needs no check, because it
    # saves the same weights again.
    if saved.latest_step() != job.num_steps and not has_stopped:
        check_results(job.results)
    # The run itself locks its folder only after it has loaded the model.
    if not job.options.is_preview:
        checkpoints = job.folder / "checkpoints"
        run_on_rank0(lambda: check_free(checkpoints / LOCK, f"the run in {checkpoints}"))
    record = newest_record(job.folder)
    if job.num_steps < (planned := _planned_steps(job)):
        raise ValueError(
            f"{job.folder} holds a run of {planned} steps, which cannot be shortened to "
            f"{job.num_steps}. Give --steps {planned} or more, or another --out."
        )
    if record:
        if job.options.data and isinstance(job.data.tokenizer, ByteTokenizer):
            check_same_bytes(job.metadata.rules, record["data"], batches.state())
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DataWarning)  # the run restores it again
            batches.restore(record["data"])
    # Each of these raises for options that it cannot use.
    job.optimizer()
    job.options.trackers(job.folder, job.name)
    job.data.eval_batches(job.layout.eval_batch, job.layout.data_sharding)
    list(_warnings(job))
    if not job.options.is_preview:
        for extension in job.extensions:
            extension.check(job)


def announce(job: Job[Any]) -> None:
    """Prints the mesh, the number of steps and epochs, the chosen defaults and any warnings."""
    layout = job.layout
    steps, rows = counted(job.num_steps, "step"), counted(layout.batch, "row")
    length = f"{steps} of {rows} of {layout.seq_len} tokens"
    if times := " and ".join(f"{n:.2f}" if n > 0.1 else f"{n:.2g}" for n in job.passes):
        length += f": {times} passes over the data (epochs)"
    lines = [str(layout), length, *job.notes]
    if job.options.method == "admm" and job.options.rho is None:
        lines.append("Without --rho, a new run chooses ADMM's penalty; the log has it as admm_rho.")
    # The epoch counts are estimates, so 0.9 counts as a full epoch.
    if job.owns_length and min(job.passes) < 0.9 and job.options.epochs is None:
        lines.append("This run alone does not read all of the data; for that, give --epochs 1.")
    job.console.print("\n".join([*lines, *_warnings(job)]))


def _warnings(job: Job[Any]) -> Iterator[str]:
    """Yields warnings about options that have no effect or may not work."""
    options, planned = job.options, _planned_steps(job)
    yield from options.warnings()
    if job.num_steps > planned:
        yield (
            f"{job.name}: continues to {job.num_steps} steps instead of {planned}, with the "
            "learning rate of the longer schedule"
        )
    if (warmup := options.schedule.warmup_steps) >= job.num_steps:
        yield (
            f"--schedule.warmup-steps {warmup} is not within the run's {job.num_steps} steps, "
            "so the learning rate never reaches its peak and does not decay; lower it."
        )
    if not job.layout.fits:
        yield f"The run may not fit: {job.layout.shortage}. If it fails, {job.layout.remedy}."
    device = first_device(job.layout.mesh)
    if job.model_config.dtype == "bfloat16" and lacks_bfloat16(device):
        yield (
            f"A {device.device_kind} multiplies bfloat16 as float32, without its tensor cores; "
            "a new run is faster in float16."
        )
    yield from method_advice(options, job.num_steps, job.layout.num_workers)
    yield from options.islands.warnings(job.num_steps)


def _planned_steps(job: Job[Any]) -> int:
    """Returns the length of the run saved in the job's folder, or else the job's own length."""
    return int((newest_record(job.folder).get("config") or {}).get("steps", job.num_steps))
