"""Adds DP-SGD to a training command: default options, noise, Poisson sampling and a budget.

Any choice that changes the result or leaves the machine may depend on the data only through the
number of documents. The ledger in the run's folder records the DP parameters and the steps taken,
including steps that were lost in a crash.

An *island* is one of several independent runs that train a model together through a shared store.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jdml.models import TransformerConfig
from jdml.recipes.data.documents import SEQ_LEN, TokenizedDataset
from jdml.recipes.data.token_stream import Dataset
from jdml.recipes.job.job import Extension, Fit, Job
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.parse.unset import as_given, is_unset
from jdml.recipes.privacy import statement
from jdml.recipes.privacy.documents import PrivateBatches, PrivateDataset
from jdml.recipes.privacy.options import MOST_EPSILON
from jdml.recipes.resolve import defaults
from jdml.recipes.resolve.defaults import finetuning_rate
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.recipes.resolve.run_metadata import newest_record
from jdml.runtime.extras import require
from jdml.runtime.messages import run_on_rank0
from jdml.train import PoissonSampler, Privacy, RunResult, noise_for
from jdml.train.privacy.access import restrict_to_owner
from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.privacy.ledger import PrivacyLedger, read_ledger
from jdml.train.privacy.terms import DPConfig

CLIP_NORM = 0.1
"""So small that nearly all gradients are clipped; Adam's steps then do not depend on it."""

PASSES = 10
FEWEST_STEPS = 30
"""``benchmarks.private_training.private_loss`` chose the passes, batch, rate and clipping norm."""

_LARGEST_BATCH = 4096
_MICRO_BATCHES = 4  # in an expected batch, at least; those with only padding are skipped
_TOKENS_ON_CPU = 1024  # in a micro-batch; more are no faster, and the last one has more padding
_GRADIENT_BYTES = 2**30  # for the per-example gradients on one device
_SHARE_OF_ADAPTERS = 0.02  # of a model's parameters, roughly


class PrivacyExtension(Extension):
    """Makes a run private, through hooks that the command calls in the order below.

    The hooks up to :meth:`length` prepare the data and choose defaults for unset options.
    :meth:`adapt` then fixes the DP parameters, and sets ``budget`` and ``_guarantee`` for
    :meth:`wrap` and :meth:`report`.
    """

    allows_selection = False  # the validation loss has no noise
    hides_data = True
    budget: PrivacyBudget

    def __init__(self, given: JobOptions, folder: Path, devices: Sequence[Any]) -> None:
        require("--privacy.epsilon", ["dp_accounting"], "privacy")
        self._given = given
        self._folder = folder
        self._devices = devices
        self._is_island = given.islands.store is not None

    def choose_first(self, resolver: ConfigResolver[Any], model_config: TransformerConfig) -> None:
        if not self._given.is_preview:  # The tokenized text is written before the run starts.
            run_on_rank0(lambda: restrict_to_owner(self._given.out))
        if saved := read_ledger(self._folder).config:
            kept = {"privacy.delta": saved.delta, "privacy.clip_norm": saved.clip_norm}
            resolver.keep(kept | {"batch": saved.batch}, "as when the run began")
        resolver.choose("privacy.clip_norm", CLIP_NORM, "nearly every gradient is clipped")
        resolver.choose("holdout_from", "random")
        if resolver.options.method == "sync" and not resolver.options.implies_codec:
            resolver.choose("codec", "none", "workers sum exactly, so that the noise is added once")
        if resolver.options.fine_tuning:
            resolver.choose("mix", None)
            resolver.choose("samples", 0, "a report would quote documents")
            width = model_config.embed_dim
            rate = finetuning_rate(width, adapters=bool(resolver.options.rank), private=True)
            resolver.choose("schedule.peak", rate, f"for private steps on a model of width {width}")
            if is_changed_by_padding(model_config):
                length = min(SEQ_LEN, model_config.max_seq_len)
                resolver.choose("seq_len", length, "fixed, for privacy")

    def prepare_data(self, data: Dataset) -> Dataset:
        if not isinstance(data, TokenizedDataset):
            raise ValueError(
                "--privacy.epsilon protects documents, but bytes and token files are read as "
                "one stream; give text, and the --tokenizer of a public model."
            )
        return PrivateDataset.of(data)

    def choose_for_data(
        self, resolver: ConfigResolver[Any], data: Dataset, model_config: TransformerConfig
    ) -> None:
        assert isinstance(data, PrivateDataset)
        _choose_for_documents(
            resolver, data.num_documents, model_config, self._devices, self._is_island
        )

    def length(
        self,
        resolver: ConfigResolver[Any],
        num_steps: int,
        steps_per_epoch: Callable[[], float],
        fewest: float,
    ) -> int:
        # A killed run can lose two save intervals (if a checkpoint was being written) plus the
        # steps of one ledger entry.
        every = min(max(1, num_steps // 25), defaults.RAREST_SAVE)
        resolver.choose(
            "save_every", every, "so that a killed run wastes little of the privacy budget"
        )
        return num_steps

    def adapt[OptionsT: JobOptions](self, job: Job[OptionsT]) -> Job[OptionsT]:
        """The job with private steps and samples, unless its ledger forbids these settings."""
        assert isinstance(job.data, PrivateDataset)
        options = job.options
        dataset = job.data
        num_documents = job.data.num_documents
        if job.model_config.dtype == "float16":
            option = "dtype" if options.fine_tuning else "model.dtype"
            raise ValueError(
                "float16 does not work with --privacy.epsilon: its loss scale follows gradients "
                f"without noise; give --{option} float32."
            )
        ledger = read_ledger(job.folder)
        dp_config = _resolve_dp_config(job, num_documents, ledger)
        self.budget = budget = PrivacyBudget(dp_config, job.num_steps)
        budget.include(ledger)
        _check_budget(job, budget)
        if is_unset(self._given.accumulate):
            job = _with_small_micro_batches(job)
        # Padding to a multiple of the batch size works with any number of micro-batches.
        sampler = PoissonSampler(
            np.arange(num_documents),
            dp_config.batch,
            multiple_of=job.layout.batch,
            cut_probability=dp_config.cut_probability,
        )
        per_worker = options.method != "sync" or options.codec != "none"
        privacy = Privacy(
            dp_config.noise_multiplier,
            dp_config.clip_norm,
            dp_config.batch,
            per_worker=per_worker,
            budget=budget,
        )
        layout = dataclasses.replace(
            job.layout, privacy=privacy, padding=sampler.size // job.layout.batch
        )
        self._guarantee = statement.of_island(options.islands.name, budget.guarantee())
        return dataclasses.replace(
            job,
            layout=layout,
            identity={**job.identity, "privacy": self._guarantee},
            may_change=(*job.may_change, "privacy"),  # the ledger has been compared
            notes=[*job.notes, *_startup_messages(job, budget, layout, self._is_island)],
            sampled_batches=PrivateBatches(dataset, sampler, layout.data_sharding),
        )

    def first_row(self) -> dict[str, float]:
        return {"epsilon": 0.0}

    def wrap(self, fit: Fit, job: Job[Any]) -> Fit:
        def private_fit(**options: Any) -> RunResult:
            result, terms = fit(**options), self.budget.config
            if self._is_island:  # it does not take each of the job's steps
                passes = self.budget.spent * terms.batch / terms.num_documents
                job.console.print(f"This island has read its data about {passes:.2f} times.")
            if not self.budget.steps_left and result.step < job.num_steps:
                job.console.print(
                    f"The privacy budget is spent, so the run ends at step {result.step} of "
                    f"{job.num_steps}; only a larger --privacy.epsilon allows further steps."
                    + (
                        " This is the island's local model; jdml export STORE writes the job's."
                        if self._is_island
                        else ""
                    )
                )
            return result

        return private_fit

    def report(self) -> list[str]:
        spent = f"Spent: ε = {self.budget.epsilon:.3g} in {self.budget.spent} steps."
        return ["", *statement.promise(self._guarantee), spent, *statement.LIMITS]


def is_changed_by_padding(model_config: TransformerConfig) -> bool:
    """Checks whether padding affects gradients; if so, the data must not determine ``seq_len``."""
    scaling = model_config.rope_scaling
    return model_config.num_experts is not None or (
        scaling is not None and scaling.kind == "longrope"
    )


def _choose_for_documents[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT],
    number: int,
    model_config: TransformerConfig,
    devices: Sequence[Any],
    is_island: bool,
) -> None:
    """Chooses δ, the batch size and the steps for ``number`` documents.

    The batch is large, because the noise in the mean gradient decreases with the batch size.
    """
    delta = float(f"1e-{max(5, math.ceil(math.log10(10 * number)))}")
    resolver.choose("privacy.delta", delta, "at most a tenth of 1 / documents")
    rows = min(4 * math.sqrt(number), number / 4, _LARGEST_BATCH)
    defaults.choose_batch(
        resolver, model_config, devices, rows, f"for {number:,} private documents"
    )
    options = resolver.options
    assert options.batch is not None
    if options.batch > number:
        raise ValueError(
            f"--batch {options.batch} counts documents with --privacy.epsilon, but there are only "
            f"{number} for training; give a smaller one."
        )
    steps = defaults.round_up(max(PASSES * number / options.batch, FEWEST_STEPS), options.interval)
    if not is_island:
        resolver.choose("steps", steps, f"{PASSES} passes, and at least {FEWEST_STEPS} steps")
    else:
        reason = f"the same on all islands; {steps} would suit these documents, and more add noise"
        resolver.choose("steps", as_given(options.steps), reason)


def _resolve_dp_config[OptionsT: JobOptions](
    job: Job[OptionsT], num_documents: int, ledger: PrivacyLedger
) -> DPConfig:
    """Returns the DP parameters: from the ledger, or for a new run with the least valid noise.

    Raises:
      ValueError: a resumed run changes a parameter, other than by increasing ε.
    """
    given = job.options.privacy
    batch = job.layout.batch
    steps = job.num_steps
    epsilon = given.epsilon
    delta = given.delta
    clip_norm = given.clip_norm
    assert epsilon
    assert delta
    assert clip_norm
    if (old := ledger.config) is None:
        # Poisson samples larger than the padded batch are truncated. This probability limits the
        # cost to a millionth of δ, even if ε is raised later. Local steps cannot skip their
        # padding, so they get no margin for a larger ε.
        highest = MOST_EPSILON if job.options.interval == 1 else epsilon
        cut = 1e-6 * delta * math.exp(-highest) / steps
        rate = batch / num_documents
        noise = run_on_rank0(lambda: noise_for(epsilon, delta, rate, steps, cut_probability=cut))
        return DPConfig(epsilon, delta, clip_norm, batch, num_documents, noise, cut)
    for name, saved, requested in [
        # Increasing ε is allowed.
        ("--privacy.epsilon", old.epsilon, min(epsilon, old.epsilon)),
        ("--privacy.delta", old.delta, delta),
        ("--privacy.clip-norm", old.clip_norm, clip_norm),
        ("--batch", old.batch, batch),
        ("training documents:", old.num_documents, num_documents),
    ]:
        if saved != requested:
            raise ValueError(
                f"{job.folder} has taken private steps with {name} {saved:g}, not {requested:g}; "
                "resume with the original settings, or with a larger ε. A run in another --out "
                "adds its ε to this one's."
            )
    return dataclasses.replace(old, epsilon=epsilon)


def _check_budget[OptionsT: JobOptions](job: Job[OptionsT], budget: PrivacyBudget) -> None:
    record = newest_record(job.folder)
    if record and record["data"]["step"] > budget.spent:
        raise ValueError(
            f"{job.folder / 'privacy'} lists fewer steps than the checkpoint has taken, so the run "
            "cannot know what it has spent; restore that folder."
        )
    remaining = job.num_steps - record.get("step", 0)
    # Only an extended run is rejected. A run that lost steps to kills ends early (see
    # ``_startup_messages``).
    if record and job.num_steps > record["config"]["steps"] and remaining > budget.steps_left:
        raise ValueError(
            f"{job.num_steps} steps would exceed the privacy budget, "
            f"ε = {budget.config.epsilon:g}, of which {budget.epsilon:.3g} is spent; they need "
            f"{needed_for(budget.config, budget.spent + remaining)}."
        )


def needed_for(terms: DPConfig, steps: int) -> str:
    """Returns the ``--privacy.epsilon`` that ``steps`` steps require, for an error message."""
    epsilon = terms.epsilon_after(steps)
    limit = f", but at most {MOST_EPSILON} is allowed; give fewer --steps and the ε that they need"
    beyond = limit if epsilon > MOST_EPSILON else ""
    if math.isinf(epsilon):  # at such an ε, the truncated samples alone exceed δ
        epsilon = dataclasses.replace(terms, cut_probability=0).epsilon_after(steps)
    return f"--privacy.epsilon {np.ceil(100 * epsilon) / 100:g}{beyond}"


def _with_small_micro_batches[OptionsT: JobOptions](job: Job[OptionsT]) -> Job[OptionsT]:
    """Adds micro-batches, so that little padding is computed and per-example gradients fit."""
    layout = job.layout
    device_batch = layout.batch // layout.sizes.num_batch_shards
    trained_fraction = _SHARE_OF_ADAPTERS if layout.work.adapters else 1
    # The size of one example's float32 gradient on one device.
    gradient_bytes = 4 * trained_fraction * job.model_config.num_params / layout.sizes.model
    min_count = max(
        job.options.accumulate, _MICRO_BATCHES, device_batch * gradient_bytes / _GRADIENT_BYTES
    )
    if layout.platform == "cpu":
        min_count = max(min_count, device_batch * layout.seq_len / _TOKENS_ON_CPU)
    # Round up to a divisor of the per-device batch size.
    accumulate = next(
        (n for n in range(math.ceil(min_count), device_batch) if device_batch % n == 0),
        device_batch,
    )
    policies = [x for x in layout.memory_policies if x.accumulate >= accumulate]
    job = dataclasses.replace(job, layout=dataclasses.replace(layout, memory_policies=policies))
    return job.with_memory_policy(layout.memory_policy._replace(accumulate=accumulate))


def _startup_messages[OptionsT: JobOptions](
    job: Job[OptionsT], budget: PrivacyBudget, layout: DeviceLayout, is_island: bool
) -> list[str]:
    """Returns the startup messages on the privacy budget and its caveats."""
    terms = budget.config
    remaining = job.num_steps - newest_record(job.folder).get("step", 0)
    lines = [
        f"Privacy: ε = {terms.epsilon:g} and δ = {terms.delta:g} for each of "
        f"{terms.num_documents:,} documents, with the noise multiplier "
        f"{terms.noise_multiplier:.3f}. A step draws {terms.batch} documents on average, in "
        f"micro-batches of {layout.eval_batch}."
    ]
    if budget.spent:
        lines.append(
            f"Earlier launches have spent ε = {budget.epsilon:.3g} in {budget.spent} steps."
        )
    if budget.steps_left < remaining and not is_island:
        lines.append(
            f"The budget allows {budget.steps_left} of the remaining {remaining} steps, because "
            "steps that are repeated after a kill count again."
        )
    if is_island and job.options.fine_tuning:
        lines.append(
            "The store shows how long steps take, which ε does not cover. Without --seq-len, that "
            "reveals the length of the longest document."
        )
    if terms.delta * terms.num_documents >= 1:
        lines.append("With this δ the guarantee allows revealing whole documents; lower it.")
    if layout.privacy and layout.privacy.per_worker and layout.num_workers > 1:
        lines.append(
            "With this --method or --codec each worker adds the full noise, so their mean has "
            f"{math.sqrt(layout.num_workers):.2g} times as much as with --method sync --codec "
            "none."
        )
    return lines
