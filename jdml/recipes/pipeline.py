"""The stages that ``jdml train`` and ``jdml finetune`` share; each ``recipe.py`` calls them.

:func:`run_command` resolves the options to a ``Job``, checks it, fits it into memory, and calls the
command's training function. :func:`exporter` and :func:`report` write the results.

To add an option, give it a field in ``finetune/options.py``, ``pretrain/options.py`` or, for both
commands, ``job/options.py``; the field's docstring is its help. If a run may not resume with
another value, add it to the command's ``identity()``, but only when it is used: earlier checkpoints
lack it. A default that follows the data or the devices is a rule in ``resolve/defaults.py`` or in
the command's ``defaults.py``; if it changes the result, also list it in ``KEPT`` of
``resolve/run_metadata.py``.
"""

import bisect
import dataclasses
import itertools
import shlex
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jdml.models import Transformer, check_export
from jdml.recipes.data.documents import TokenizedDataset
from jdml.recipes.data.token_stream import preview
from jdml.recipes.export.save import choose_dtype, dtype_to_save, save_result
from jdml.recipes.islands.extension import retry_on_create_race
from jdml.recipes.job.job import Job, first_console
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout.devices import start_devices
from jdml.recipes.layout.training import DecoderProgram
from jdml.recipes.preflight.checks import announce, check_job
from jdml.recipes.preflight.codec_saving import describe_codec_saving
from jdml.recipes.preflight.dry_run import dry_run
from jdml.recipes.preflight.memory import MemoryProfile
from jdml.recipes.preflight.memory_plan import plan_memory
from jdml.recipes.resolve.jobs import CommandDefaults
from jdml.recipes.resolve.run_metadata import clean_cache_on_error
from jdml.recipes.run.summary import closing_lines
from jdml.runtime.hosts import check_fingerprint
from jdml.runtime.out_of_memory import needing_memory
from jdml.runtime.printable import printable
from jdml.train.monitor.log_rows import find_row, summarize
from jdml.train.monitor.progress import log_if_slow
from jdml.train.monitor.report import stream_report


class Outcome(NamedTuple):
    """A finished run: its log records, the record of the saved step, and generated sample text."""

    rows: Sequence[dict[str, Any]]
    saved: dict[str, Any]
    samples: list[str]
    initial_rows: Sequence[dict[str, Any]] = ()  # evaluations before training, which the log lacks

    def outline(self) -> list[dict[str, Any]]:
        """Returns the records to plot: all, or the summary of a long log and the saved step."""
        rows, step = [*self.initial_rows, *summarize(self.rows).outline], self.saved["step"]
        if find_row(rows, step) is None and (saved := find_row(self.rows, step)):
            bisect.insort(rows, saved, key=lambda row: row["step"])
        return rows


def run_command[OptionsT: JobOptions](
    options: OptionsT,
    defaults: type[CommandDefaults[OptionsT]],
    profile_of: Callable[[Job[OptionsT]], MemoryProfile],
    run: Callable[..., None],
) -> None:
    """Resolves, checks and announces a job, and runs it unless only a preview is asked for.

    Args:
      options: The parsed options; every process passes the same.
      defaults: The command's rules for unset options.
      profile_of: Returns the memory profile of a job, computed from shapes.
      run: Trains a job. Any ``--compare`` baselines are passed as further arguments.
    """
    devices = start_devices(options)
    check_fingerprint(dataclasses.asdict(options))

    def attempt(scratch: Path | None) -> None:
        with clean_cache_on_error(options.out):
            first, *baselines = defaults(options, devices, first_console().print).resolve(scratch)
            for one in (first, *baselines):
                check_job(one)
        if (job := _prepare_job(first, profile_of)) is not None:
            baselines = [x.with_memory_policy(job.layout.memory_policy) for x in baselines]
            with needing_memory("The run", job.layout.remedy_after_failure):
                run(job, *baselines)

    with tempfile.TemporaryDirectory(prefix="jdml-") if options.is_preview else nullcontext() as x:
        retry_on_create_race(lambda: attempt(Path(x) if x else None))


def _prepare_job[OptionsT: JobOptions](
    job: Job[OptionsT], profile_of: Callable[[Job[OptionsT]], MemoryProfile]
) -> Job[OptionsT] | None:
    """Fits the job into memory and prints its plan. Returns None if this is only a preview."""
    log = job.console.print
    if job.options.num_shown:
        log(preview(job.data, job.options.num_shown))
        return None
    config = job.model_config
    log(f"{job.data}\n{config.num_params:,} parameters, with a vocabulary of {config.vocab_size:,}")
    with log_if_slow(log, "planning the memory"):
        job, profile = plan_memory(job, profile_of)
    announce(job)
    if profile and job.options.dry_run:
        log("\n".join([*dry_run(profile), *_costs(job, profile.program), "", preview(job.data, 1)]))
        return None
    return job


def _costs(job: Job[Any], program: DecoderProgram) -> list[str]:
    lines = [line for extension in job.extensions for line in extension.costs(program)]
    return [*lines, *describe_codec_saving(job, program)]


def show_costs(job: Job[Any], program: DecoderProgram) -> None:
    """Prints what the job's optional features cost, and what a codec would save."""
    for line in _costs(job, program):
        job.console.print(line)


def exporter(job: Job[Any], model: Transformer) -> Callable[..., object]:
    """Returns ``save(trained_model, step)``. Raises before training if export is impossible."""
    given = job.options.dtype_of_saved
    check_export(model, job.results / "model", dtype=dtype_to_save(model, given))
    return lambda trained, step: save_result(
        trained,
        job.results,
        step=step,
        dtype=choose_dtype(trained, given, "--save-dtype"),
        files=job.files,
        run=job.folder,
        privacy=job.identity.get("privacy"),
    )


def report(
    job: Job[Any],
    outcomes: Mapping[str, Outcome],
    summary: Sequence[str],
    *,
    title: str,
    unit: str = "nats per token",
    is_exported: bool = True,
) -> None:
    """Writes and prints the final report of a job and its baselines."""
    if jax.process_index() != 0:
        return
    outcome = outcomes[job.name]
    outlines = {name: x.outline() for name, x in outcomes.items()}
    lines = [*summary, *map(printable, outcome.samples)]
    lines += ["", *closing_lines(job, outcome.rows, outlines[job.name], outcome.saved)]
    lines += [line for extension in job.extensions for line in extension.report()]
    rows = {name: itertools.chain(x.initial_rows, x.rows) for name, x in outcomes.items()}
    saved = {name: x.saved["step"] for name, x in outcomes.items()}
    folder = stream_report(
        job.results / "report", rows, outlines, lines, unit=unit, title=title, saved_steps=saved
    )
    model = job.results / "model" if is_exported else job.folder
    lines.append(f"\nReport: {folder}/summary.txt, loss.png, metrics.jsonl; model: {model}")
    if job.data.tokenizer is not None:
        lines.append(f'Try the model: jdml generate {shlex.quote(str(job.results))} "your text"')
    if isinstance(job.data, TokenizedDataset) and job.data.has_plain_pairs:
        lines.append("It has no chat template, so end a question as in the data: $'Why?\\n'")
    job.console.print("\n".join(lines))
