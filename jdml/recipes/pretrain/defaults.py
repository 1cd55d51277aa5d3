"""Chooses values for the unset options of ``jdml train`` from the data, model and devices.

``CommandDefaults.resolve`` calls the methods below, and ``resolver.choose`` sets an option only if
it is still unset. Each run has a subfolder of ``--out`` named after its training method and codec.
The name ``exact`` means synchronous training without compression, the baseline of ``--compare``.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from jdml.models import TransformerConfig
from jdml.recipes.data.documents import HOLDOUT
from jdml.recipes.data.token_stream import TokenStream
from jdml.recipes.job.job import Job
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.layout.devices import usual_dtype
from jdml.recipes.layout.options import MeshConfig, without_codecs
from jdml.recipes.layout.sizes import batch_multiple
from jdml.recipes.methods import exact, run_name
from jdml.recipes.pretrain.data import read_data
from jdml.recipes.pretrain.options import PretrainOptions, base_model
from jdml.recipes.resolve import defaults
from jdml.recipes.resolve.device_layout import choose_device_layout
from jdml.recipes.resolve.jobs import CommandDefaults
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.recipes.resolve.run_metadata import (
    RunMetadata,
    check_folder,
    first_method_in,
    newest_record,
    read_metadata,
)

_CODEC_OPTIONS = ("block", "fraction", "levels", "rank", "error_feedback", "topology")
_HIGHEST_RATE = 0.5 / 64  # Models narrower than 64 do not learn faster at a higher rate.
_SMALL_BATCH = 2048  # tokens
_COMPARED_BATCH = 8  # sequences
_LONGEST_ROW = 2048
_MOST_HELD_OUT = 2**24  # tokens; far more than evaluations read


class PretrainDefaults(CommandDefaults[PretrainOptions]):
    """The default rules of ``jdml train``. The built-in demo dataset uses fixed values.

    ``given`` holds the user's options, ``resolver.options`` adds the choices made so far, and
    ``begun`` is the metadata of the run being resumed, or None. Empty ``options.data`` selects
    the demo dataset. Batch sizes (``rows``) count sequences, and ``one_pass`` is the number of
    steps per epoch.
    """

    def __init__(
        self, given: PretrainOptions, devices: Sequence[Any], log: Callable[[str], object]
    ) -> None:
        # If the model's options are all defaults, use the preset or published model, if any.
        base = given.model == TransformerConfig() and base_model(given.preset, given.published)
        given = dataclasses.replace(given, model=base) if base else given
        if not given.model.causal:
            raise ValueError(
                "--model.no-causal lets the model see the next token, which it is trained to "
                "predict, so it would learn to copy; leave it out."
            )
        # The name of the run whose results are directly in --out, or None.
        self._owner = _owner(given.out)
        super().__init__(given, devices, log)

    def locate(self) -> tuple[str, Path, Path]:
        """Returns the run's name, its checkpoint folder, and the folder of its model and report."""
        name = _name_of_run(self.given)
        out = self.given.out
        return name, out / name, out if self._owner in (None, name) else out / name

    def read_model_config(self) -> TransformerConfig:
        return self.given.model

    def choose_for_model(self) -> None:
        resolver = self.resolver
        options = self.resolver.options
        device = self.devices[0]
        if options.compare:  # both runs are compared after the same steps
            resolver.choose("best", False)
            # On CPUs tensor parallelism would take both devices, and one worker sends nothing.
            if len(self.devices) == 2 and options.mesh == MeshConfig():
                resolver.choose("mesh.model", 1, "so that --compare has two workers")
        if device.platform != "cpu":
            resolver.choose(
                "model.dtype", *usual_dtype(device, can_scale_loss=options.can_scale_loss)
            )
            if options.data and (options.preset or options.published):
                longest = min(options.model.max_seq_len, _LONGEST_ROW)
                resolver.choose(
                    "seq_len", longest, f"the model's context length, at most {_LONGEST_ROW:,}"
                )

    def read_data(self, scratch: Path | None) -> None:
        options = self.resolver.options
        rules = self.begun.rules if self.begun else None
        self.data, size, self.files = read_data(
            options, self.log, rules, scratch, is_private=self.hides_data
        )
        self.model_config = dataclasses.replace(options.model, vocab_size=size)

    @property
    def _num_tokens(self) -> int:
        """Tokens for training."""
        if isinstance(self.data, TokenStream):
            return int(self.data.trained.tokens.size)
        return sum(part.num_tokens for part in self.data.trained)

    def hold_out(self) -> None:
        resolver = self.resolver
        options = self.resolver.options
        if not isinstance(self.data, TokenStream):
            defaults.choose_holdout(resolver, self.data, needs_one=True, hides_data=self.hides_data)
        elif options.data and self.begun is None and not self.data.held_out:
            held_out = HOLDOUT * self._num_tokens
            needs_validation = options.best or options.early_stopping or options.compare
            if round(held_out) <= options.seq_len and not needs_validation:
                resolver.choose("holdout", 0.0, "a twentieth of the data is less than one sequence")
            elif held_out > _MOST_HELD_OUT:
                fraction = float(f"{_MOST_HELD_OUT / self._num_tokens:.2g}")
                resolver.choose("holdout", fraction, "enough for the evaluations")
        self.data = self.data.with_holdout(resolver.options)

    def choose_batch(self) -> None:
        resolver = self.resolver
        options = self.resolver.options
        if options.compare and not options.data:
            self._choose_batch_of_comparison()
        if isinstance(self.data, TokenStream) and resolver.is_unset("batch"):
            self._choose_batch_of_short_text(", ".join(x.name for x in self.data.read))
        # Unless the steps are fixed, the amount of training is known and may suit a larger batch.
        follows_data = options.epochs or resolver.is_unset("steps") or resolver.length_follows_data
        num_tokens = self._num_tokens * (options.epochs or 1)
        rows = tokens_per_step(self.model_config.num_params, num_tokens) / options.seq_len
        if options.data and follows_data and rows > options.usual_batch:
            reason = f"for {num_tokens:,.0f} tokens"
            defaults.choose_batch(resolver, self.model_config, self.devices, rows, reason)

    def _choose_batch_of_comparison(self) -> None:
        """Chooses the batch size for ``--compare`` on the built-in data, as in ``make train``."""
        options = self.resolver.options
        if baseline := read_metadata(options.out / "exact", options):
            self.resolver.choose("batch", baseline.options["batch"], "the same as in the exact run")
        elif self.devices[0].platform == "cpu":
            multiple = batch_multiple(options, self.devices, shape=self.model_config)
            rows = defaults.round_up(_COMPARED_BATCH, multiple)
            self.resolver.choose("batch", rows, "so that two runs on CPUs finish quickly")

    def _choose_batch_of_short_text(self, name: str) -> None:
        """Reduces the batch size if the token stream is too short to fill a default batch."""
        options = self.resolver.options
        num_tokens = self._num_tokens
        multiple = batch_multiple(options, self.devices, shape=self.model_config)
        rows = (num_tokens - 1) // options.seq_len
        if rows >= defaults.round_up(options.usual_batch, multiple):
            return
        if rows < multiple:
            # Reserve a tenth of the tokens, because shorter sequences may enable a holdout.
            length = int(0.9 * (num_tokens - 1)) // multiple
            raise ValueError(
                f"{name} has {num_tokens} tokens for training, but the smallest batch on "
                f"this mesh is {multiple} × {options.seq_len}; give a longer text"
                + (f", or --seq-len {length}." if length else ".")
            )
        self.resolver.choose("batch", rows - rows % multiple, f"the data has only {rows} sequences")

    def choose_steps(self, layout: DeviceLayout, one_pass: float) -> float:
        if self.given.data:
            defaults.choose_steps(self.resolver, one_pass, self.given.steps, self.data)
        return self.given.steps

    def choose_schedule(self, layout: DeviceLayout, num_steps: int) -> None:
        width = self.model_config.embed_dim
        tokens = layout.batch * layout.seq_len
        rate = learning_rate_of(width, tokens)
        reason = f"for a model of width {width}"
        if rate != learning_rate_of(width):
            reason += f" and steps of {tokens:,} tokens"
        elif width == TransformerConfig.embed_dim:
            rate = float(self.resolver.options.schedule.peak)
        self.resolver.choose("schedule.peak", rate, reason)
        defaults.choose_schedule(self.resolver, num_steps, layout, eval_every=50, save_every=50)

    def complete(self, job: Job[PretrainOptions]) -> list[Job[PretrainOptions]]:
        """Returns the job with notes for the user, followed by any baseline for ``--compare``."""
        options = dataclasses.replace(job.options, model=job.model_config)
        notes = list(job.notes)
        given = self.given.model.vocab_size
        size = job.model_config.vocab_size
        if given not in (size, TransformerConfig.vocab_size):
            notes.append(
                f"The model gets the data's {size:,} token ids instead of {given:,}; "
                "--vocab-size sets another number."
            )
        baselines = []
        if options.compare and (plain := without_codecs(exact(options))) != options:
            baselines.append(self._baseline(job, dataclasses.replace(plain, compare=False)))
            notes.append(f"Two runs: {job.name}, and then exact for comparison (--compare)")
            if len(self.devices) == 1:
                notes.append("One device exchanges nothing; --no-compare saves the second run.")
        if job.results != options.out:
            notes.append(
                f"{options.out} has another method's run; this run's model is saved in its own "
                "subfolder."
            )
        return [_with_options(job, options, notes=notes), *baselines]

    def _baseline(
        self, job: Job[PretrainOptions], options: PretrainOptions
    ) -> Job[PretrainOptions]:
        """The run with exact exchanges that ``--compare`` adds."""
        if job.name == "exact":
            raise ValueError(
                "--compare keeps its baseline in the folder exact, which is also the folder of a "
                "run with --codec none; leave out --codec none, or make two runs with different "
                "--out."
            )
        folder = options.out / "exact"
        results = options.out if self._owner == "exact" else folder
        check_folder(options, folder, results)
        resolver = ConfigResolver(options)
        config = job.model_config
        layout = choose_device_layout(
            resolver, config, self.devices, job.layout.seq_len, job.folder
        )
        values = RunMetadata.of_options(options, job.num_steps, ()).options
        rules = (read_metadata(folder, options) or job.metadata).rules
        metadata = dataclasses.replace(job.metadata, options=values, rules=rules)
        job = dataclasses.replace(job, name="exact", folder=folder, results=results)
        return _with_options(job, options, layout=layout, metadata=metadata)


def _with_options(
    job: Job[PretrainOptions], options: PretrainOptions, **changes: Any
) -> Job[PretrainOptions]:
    identity = options.identity(job.name)
    unused = _CODEC_OPTIONS if job.name == "exact" else ()
    return dataclasses.replace(
        job, options=options, identity=identity, may_change=unused, **changes
    )


def learning_rate_of(width: int, tokens: float = math.inf) -> float:
    """Returns the peak learning rate for a model width and a batch size in tokens.

    GPT-3's were close to 0.5 / width (Brown et al. 2020, table 2.1). Small batches need less.
    """
    rate = 0.5 / width * min(1.0, tokens / _SMALL_BATCH) ** 0.25
    return float(f"{min(rate, _HIGHEST_RATE):.2g}")


def tokens_per_step(num_params: int, num_tokens: float) -> float:
    """Returns the compute-optimal batch size (Bi et al., "DeepSeek LLM", 2024, equation 1)."""
    return float(0.292 * (6 * num_params * num_tokens) ** 0.3271)


def _owner(out: Path) -> str | None:
    """Returns the name of the run that saves its results directly in ``out``.

    Returns None if there is no such run, or if it has left neither a checkpoint nor a model.
    """
    if newest_record(out) or (out / "adapters").exists():
        raise ValueError(f"{out} holds another kind of run than jdml train; choose another --out.")
    name = first_method_in(out, PretrainOptions)
    return name if name and (newest_record(out / name) or (out / "model").exists()) else None


def _name_of_run(given: PretrainOptions) -> str:
    """Returns the name of the run's folder, which includes the codec.

    Without ``--codec`` the run is exact, but an existing int8 run resumes and keeps its codec.
    """
    name = run_name(given)
    if given.codec != "auto" or given.implies_codec:
        return name
    exact_name = run_name(dataclasses.replace(given, codec="none"))
    exact_run = read_metadata(given.out / exact_name, given)
    is_default_run = exact_run is not None and "codec" in exact_run.chosen  # and not a baseline
    return name if newest_record(given.out / name) and not is_default_run else exact_name
