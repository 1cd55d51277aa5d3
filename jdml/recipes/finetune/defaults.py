"""Chooses values for the unset options of ``jdml finetune`` from the data, model and devices.

``CommandDefaults.resolve`` calls the methods below. ``resolver.choose`` sets an option only if it
is still unset. ``given`` holds the user's options, ``begun`` the metadata of a run that is being
resumed, and ``one_pass`` the number of steps per epoch.
"""

import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jdml.migrations import run_options
from jdml.models import TransformerConfig
from jdml.models.adapters.tokens import check_token_ids
from jdml.models.pretrained.load import pretrained_config
from jdml.recipes.data.documents import SEQ_LEN, TokenizedDataset, max_length_of, tokenize_dataset
from jdml.recipes.export.save import kept_tokenizer
from jdml.recipes.finetune.adapters import base_of, template_of
from jdml.recipes.finetune.options import FinetuneOptions
from jdml.recipes.job.job import Job
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.layout.devices import usual_dtype
from jdml.recipes.parse.unset import is_unset
from jdml.recipes.resolve import defaults
from jdml.recipes.resolve.defaults import MOST_HELD_OUT, finetuning_rate, round_up
from jdml.recipes.resolve.jobs import CommandDefaults
from jdml.recipes.resolve.run_metadata import newest_record, saved_options
from jdml.weight_files.folder import TEMPLATE

FEWEST_STEPS = 30
SHORT_RUN = 60
MOST_PASSES = 3
"""A small dataset is repeated for up to this many epochs to reach ``SHORT_RUN`` steps."""
WATCHED_RUN = 120
"""Replaces :data:`SHORT_RUN` if the best model is selected by validation loss."""

_FEWEST_DOCUMENTS, _MOST_DOCUMENTS = 4, 64  # in a step


class FinetuneDefaults(CommandDefaults[FinetuneOptions]):
    """The default rules of ``jdml finetune``. The built-in demo dataset uses fixed values."""

    data: TokenizedDataset

    def locate(self) -> tuple[str, Path, Path]:
        return "fine-tuning", self.given.out, self.given.out

    def read_model_config(self) -> TransformerConfig:
        return pretrained_config(self.given.model)

    def choose_for_model(self) -> None:
        resolver = self.resolver
        given = self.given
        config = self.model_config
        device = self.devices[0]
        if self.begun:
            resolver.choose(
                "train_tokens", newest_record(self.folder)["config"].get("train_tokens", ())
            )
        check_token_ids(given.train_tokens or (), config.vocab_size)
        resolver.choose("dtype", *usual_dtype(device, config, can_scale_loss=given.can_scale_loss))
        changes = model_changes(resolver.options, device.platform)
        self.model_config = dataclasses.replace(config, **changes)
        rate = finetuning_rate(config.embed_dim, adapters=bool(given.rank))
        trained = "adapters on" if given.rank else "all weights of"
        resolver.choose("schedule.peak", rate, f"for {trained} a model of width {config.embed_dim}")

    def choose_devices(self) -> Sequence[Any]:
        """Uses one CPU device for the user's data, unless distributed options are given.

        Each simulated device reads all weights, so several are only useful to demonstrate a
        distributed training method.
        """
        given = self.given
        devices = self.devices
        begun = self.begun
        is_simulated = devices[0].platform == "cpu" and jax.process_count() == 1
        may_choose_count = (
            is_simulated and is_unset(given.simulate) and len(devices) == given.simulate
        )
        exchange = given.method, given.codec, given.block, given.topology
        mesh = dataclasses.replace(given.mesh, memory=None)
        is_distributed = mesh != FinetuneOptions().mesh or self.extensions
        has_default_exchange = exchange in [
            ("sync", codec, None, None) for codec in ("auto", "none")
        ]
        if not may_choose_count or not has_default_exchange or is_distributed:
            return devices
        # A resumed run uses one device if it did before, and a new run if it has the user's data.
        if saved_options(self.folder, type(given)).get("simulate") == 1 if begun else given.data:
            self.resolver.choose("simulate", 1, "a CPU is fastest as one device")
            self.resolver.choose("codec", "none")
            return devices[:1]
        return devices

    def read_data(self, scratch: Path | None) -> None:
        options = self.resolver.options
        config = self.model_config
        begun = self.begun
        self.max_length = max_length_of(options, config)
        # A resumed run tokenizes with its original length, or with --seq-len if it recorded none.
        if begun and (is_unset(self.given.seq_len) or not begun.max_length):
            self.max_length = begun.max_length
        # The chat template is that of --template, else of the islands' job, else of --adapter, else
        # of the model.
        template = None
        uses_adapter_template = begun is None or run_options.uses_adapter_template(begun.rules)
        if options.adapter and options.template is None and uses_adapter_template:
            template = template_of(options.adapter)
        job_template = next((x.chat_template for x in self.extensions if x.chat_template), None)
        # An island normally adopts the chat template of the job it joins. A run that started
        # without that template may have concatenated prompts and answers, so it must not switch.
        may_adopt = begun is None or TEMPLATE in (kept_tokenizer(self.folder) or {})
        if job_template and may_adopt and options.template is None:
            template = job_template
        elif template:
            self.log(f"Using the chat template of {options.adapter}; --template gives another.")
        text = tokenize_dataset(
            options,
            config,
            self.log,
            max_length=self.max_length,
            rules=begun.rules if begun else None,
            is_private=self.hides_data,
            scratch=scratch,
            default_template=template,
        )
        self.data = text
        self.files = {}
        # The files of a private run must not show whether it had a conversation.
        if text.has_conversations or template or self.hides_data:
            tokenizer = dataclasses.replace(text.tokenizer, stop=text.tokenizer.stop_of_answers)
            self.data = text._replace(tokenizer=tokenizer)
            self.files = tokenizer.files()

    def hold_out(self) -> None:
        resolver = self.resolver
        given = self.given
        if given.data:
            self._choose_seq_len()
            defaults.choose_holdout(
                resolver,
                self.data,
                needs_one=bool(given.best or given.early_stopping or given.eval_every),
                hides_data=self.hides_data,
            )
        seq_len = min(resolver.options.seq_len, self.data.seq_len)
        self.data = self.data.with_holdout(resolver.options)._replace(seq_len=seq_len)

    def _choose_seq_len(self) -> None:
        options = self.resolver.options
        text = self.data
        # Fused attention on accelerators works in blocks of 128 positions.
        block = 32 if self.devices[0].platform == "cpu" else 128
        multiple = math.lcm(block, 2 * max(options.mesh.seq, 1))
        seq_len = min(round_up(text.longest - 1, multiple), text.seq_len)
        reason = f"fits the {text.longest - 1:,} input tokens of the longest document"
        if options.long != "refuse" and text.longest > text.seq_len:
            reason = f"the default limit; --long {options.long} applies beyond it"
        self.resolver.choose("seq_len", seq_len, reason)

    def choose_batch(self) -> None:
        resolver = self.resolver
        text = self.data
        if self.given.data and resolver.is_unset("batch"):
            rows = _documents_per_step(text) / text.documents_per_row(1, resolver.options.mix)
            reason = f"for {text.num_documents:,} documents"
            defaults.choose_batch(resolver, self.model_config, self.devices, rows, reason)

    def choose_steps(self, layout: DeviceLayout, one_pass: float) -> float:
        """Chooses ``steps``, and returns the minimum number of steps for this dataset."""
        if not self.given.data:
            return 1
        given = self.given
        text = self.data
        selects_best = text.held_out and given.best is not False and given.eval_every != 0
        selects_best = selects_best and self.allows_selection
        min_steps = _fewest_steps(one_pass, WATCHED_RUN if selects_best else SHORT_RUN)
        # A few long documents make all sequences long, so even the smallest batch may hold far more
        # documents than intended. The run is then limited to the epochs it would have without them.
        p90_length = int(np.quantile(np.concatenate([x.lengths for x in text.trained]), 0.9))
        target_epoch_steps = text.num_documents / _documents_per_step(text)
        is_inflated = text.longest > 4 * p90_length and one_pass < min(
            target_epoch_steps / 2, min_steps
        )
        if is_inflated and given.batch is None and not self.hides_data:
            epochs = max(
                _fewest_steps(target_epoch_steps, SHORT_RUN) / target_epoch_steps, MOST_PASSES
            )
            min_steps = min(min_steps, epochs * one_pass)
            shorter = f"--seq-len {round_up(2 * p90_length, 32)} --long drop"
            reason = f"a few long documents make the steps large; {shorter} gives more steps"
            self.resolver.choose("steps", round_up(min_steps, given.interval), reason)
        defaults.choose_steps(self.resolver, one_pass, min_steps, text)
        return min_steps

    def choose_schedule(self, layout: DeviceLayout, num_steps: int) -> None:
        resolver = self.resolver
        if self.given.data and resolver.is_unset("eval_batches"):
            resolver.choose("eval_batches", self.data.num_eval_batches(layout.batch, MOST_HELD_OUT))
        # An evaluation batch costs up to half a training step. This interval limits evaluation to a
        # ninth of the time, or to a fifth if the run would otherwise evaluate fewer than four
        # times.
        batches = resolver.options.eval_batches
        least = max(2 * batches, min(4 * batches, math.ceil(num_steps / 4)))
        defaults.choose_schedule(resolver, num_steps, layout, eval_every=least, save_every=10)

    def complete(self, job: Job[FinetuneOptions]) -> list[Job[FinetuneOptions]]:
        options = job.options
        notes = list(job.notes)
        if self.begun is None and "seq_len" in self.resolver.reasons and not options.dry_run:
            _check_row_fits(job.layout, self.data)
        base = base_of(options.adapter) if options.adapter else None
        if base and Path(base).resolve() != Path(options.model).resolve():
            notes.append(f"{options.adapter} was trained for --model {base}, not {options.model}.")
        if options.dry_run and options.adapter is not None:
            notes.append(f"The figures are for rank {options.rank}; --adapter was not read.")
        return [dataclasses.replace(job, identity=options.identity(), notes=notes)]


def _documents_per_step(text: TokenizedDataset) -> float:
    """Returns the target batch size in documents.

    Larger batches reduce noise and more steps make more progress, so both grow with the dataset.
    """
    return min(max(math.sqrt(text.num_documents) / 2, _FEWEST_DOCUMENTS), _MOST_DOCUMENTS)


def _fewest_steps(one_pass: float, short_run: int) -> float:
    return max(min(MOST_PASSES * one_pass, short_run), FEWEST_STEPS)


def model_changes(options: FinetuneOptions, platform: str) -> dict[str, Any]:
    """The fields of the pretrained model's configuration that the options and the devices set."""
    return {
        "dtype": options.dtype or ("float32" if platform == "cpu" else "bfloat16"),
        "remat": options.remat or ("dots" if options.frozen_dtype == "float32" else "full"),
    }


def _check_row_fits(layout: DeviceLayout, text: TokenizedDataset) -> None:
    """Raises ``ValueError`` if the automatically chosen sequence length does not fit in memory."""
    if text.seq_len <= SEQ_LEN or layout.fits:
        return
    layout = min(map(layout.with_memory_policy, layout.memory_policies), key=lambda x: x.needed)
    if not layout.fits:
        raise ValueError(
            f"The longest document has {text.longest:,} tokens, and {layout.shortage}; "
            f"{layout.remedy}. Give a smaller --seq-len with --long split, cut or drop; or "
            f"--seq-len {text.seq_len} to try it as it is."
        )
