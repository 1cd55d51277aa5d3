"""One run with all of its options resolved, and the hooks by which features extend it.

``jdml train`` and ``jdml finetune`` resolve their options into a :class:`Job`, which all later
stages read. An :class:`Extension` adds differential privacy, or makes the run an island: one of
several independent machines that train one model through a shared folder.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

import jax
import optax
from rich.console import Console

from jdml._typing import PyTree
from jdml.models import Transformer, TransformerConfig
from jdml.models.adapters.lora import TRAINED
from jdml.recipes.data.token_stream import Dataset
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.layout.layout import DecoderPolicy
from jdml.recipes.layout.training import DecoderProgram
from jdml.recipes.methods import build_optimizer
from jdml.recipes.parse.fields import defaults_of
from jdml.recipes.resolve.resolver import ConfigResolver, with_values
from jdml.recipes.resolve.run_metadata import METADATA_KEY, RunMetadata
from jdml.runtime.console import PortableConsole
from jdml.train import RunResult, all_but
from jdml.train.loss_scale import with_loss_scale
from jdml.train.running.settings import RunKeywords

Fit = Callable[..., RunResult]
"""``Trainer.fit`` with a job's positional arguments already bound."""

_SAME_RESULT = (
    *("steps", "accumulate", METADATA_KEY, "model.remat", "model.unroll", "model.flatten_tokens"),
    *("model.attention", "model.attention_block", "model.seq_order"),
)
"""Config keys that may change on resume: the run's length, and how a step is executed."""


def first_console() -> Console:
    """Returns a plain-text console that prints only on process 0."""
    quiet = jax.process_index() != 0
    return PortableConsole(quiet=quiet, highlight=False, markup=False, emoji=False, soft_wrap=True)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Job[OptionsT: JobOptions]:
    """A training run with all options resolved.

    Attributes:
      options: The command's options, with a value for those that were unset.
      name: The run's name in messages.
      folder: The folder of its checkpoints and metrics.
      results: The folder of its model and report.
      model_config: The model's configuration, without the changes that the layout needs.
      layout: The mesh, and how the model and the batch are sharded.
      data: The data for training and validation.
      files: The tokenizer's files that are saved with the model, by name.
      num_steps: Steps of the whole run.
      seed: The seed of the order of the data.
      identity: The settings that a checkpoint must match to resume, besides ``model_config``.
      may_change: The keys of ``identity`` that have no effect on this run.
      metadata: The resolved options that are saved with each checkpoint.
      passes: The number of epochs over each data source; empty if that is not known in advance.
      notes: Messages for the user about automatic choices.
      extensions: The optional features that are in use.
      owns_length: False for an island that takes the length of the job that it joins.
      takes_every_step: False for an island, which takes only its share of the job's steps.
      sampled_batches: The Poisson samples of a private run, used instead of the packed ``data``.
      console: Where to print.
    """

    options: OptionsT
    name: str
    folder: Path
    results: Path
    model_config: TransformerConfig
    layout: DeviceLayout
    data: Dataset
    files: Mapping[str, bytes | str]
    num_steps: int
    seed: int
    identity: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    may_change: tuple[str, ...] = ()
    metadata: RunMetadata
    passes: Sequence[float]
    notes: Sequence[str]
    extensions: Sequence[Extension]
    owns_length: bool = True
    takes_every_step: bool = True
    sampled_batches: Any = None
    console: Console = dataclasses.field(default_factory=first_console)

    def with_memory_policy(self, policy: DecoderPolicy) -> Job[OptionsT]:
        """Returns the job with different gradient accumulation and remat settings."""
        accumulate, remat = policy
        values = {"accumulate": accumulate, self.options.remat_option: remat}
        return dataclasses.replace(
            self,
            options=with_values(self.options, values),
            model_config=dataclasses.replace(self.model_config, remat=remat),
            layout=self.layout.with_memory_policy(policy),
            identity={**self.identity, "accumulate": accumulate},
        )

    def batches(self) -> Any:
        """The endless training batches."""
        layout = self.layout
        return self.sampled_batches or self.data.batches(
            layout.batch, self.seed, self.options.mix, layout.data_sharding
        )

    def example(self) -> PyTree:
        """The shapes of a training batch."""
        return self.layout.shapes_of(next(self.data.batches(1, 0, None)))

    def optimizer(self) -> optax.GradientTransformation:
        """Returns the Optax chain of exchange and optimizer, with loss scaling for float16."""
        workers, num_workers = self.layout.workers, self.layout.num_workers
        chain = build_optimizer(self.options, self.num_steps, workers, num_workers)
        return with_loss_scale(chain, workers) if self._scales_loss else chain

    @property
    def _scales_loss(self) -> bool:
        return self.model_config.dtype == "float16"

    def program(self, model: Transformer) -> DecoderProgram:
        """The model's parameters and its loss; under adapters all other weights are frozen."""
        return self.layout.program(model, all_but(TRAINED) if self.layout.work.adapters else None)

    def trainer_options(self, program: DecoderProgram) -> dict[str, Any]:
        """The keywords of ``jdml.Trainer``."""
        has_rounds = self.options.interval > 1 and self.layout.num_workers > 1
        return self.layout.trainer_options(program) | {
            "key": self.options.seed,
            "skip_not_finite": self.options.if_not_finite == "skip",
            # Workers agree on a loss scale in every step.
            "local_steps": has_rounds and not self._scales_loss,
        }

    def saving(self) -> RunKeywords:
        """Returns the ``fit`` keywords for checkpointing and for the config check on resume."""
        options = self.options
        run_config = {
            "model": dataclasses.asdict(self.model_config),
            "steps": self.num_steps,
            METADATA_KEY: self.metadata,
        }
        keywords = RunKeywords(
            save_every=options.save_every or 0,
            resume=options.resume,
            residual=options.residual,
            config={**self.identity, **run_config},
            defaults_of=defaults_of(type(options)) | {"model": self.model_config},
            may_change=(*_SAME_RESULT, *self.may_change),
            if_finished="return",  # The config describes the whole job.
            if_not_finite="back" if options.if_not_finite == "back" else "stop",
        )
        if options.keep is not None:
            keywords["keep"] = options.keep
        return keywords


class Extension:
    """An optional feature, such as privacy or islands. The stages call its hooks in this order.

    Attributes:
      allows_selection: Whether the run may choose its model, or its end, by the validation loss.
      hides_data: Whether options and exported files must be independent of the data, apart from the
        number of documents.
      divides_data: Whether other jobs may read a shard of the data. Shards are not packed tightly,
        so the run's length must not assume tight packing.
      chat_template: A template that replaces the model's, unless ``--template`` does.
    """

    allows_selection: ClassVar[bool] = True
    hides_data: ClassVar[bool] = False
    divides_data: ClassVar[bool] = False
    chat_template: str | None = None

    def complete_options[OptionsT: JobOptions](self, given: OptionsT) -> OptionsT:
        """Adds values that count as user-specified, before defaults apply or the model is read."""
        return given

    def choose_first(self, resolver: ConfigResolver[Any], model_config: TransformerConfig) -> None:
        """Fills in unset options before the command's own rules do."""

    def prepare_data(self, data: Dataset) -> Dataset:
        """Returns the dataset to use. Called before validation data is held out."""
        return data

    def choose_for_data(
        self, resolver: ConfigResolver[Any], data: Dataset, model_config: TransformerConfig
    ) -> None:
        """Fills in options that depend on the training data, before the command's rules do."""

    def length(
        self,
        resolver: ConfigResolver[Any],
        num_steps: int,
        steps_per_epoch: Callable[[], float],
        fewest: float,
    ) -> int:
        """Returns the run's length, given the proposed ``num_steps`` and the data's minimum."""
        return num_steps

    def adapt[OptionsT: JobOptions](self, job: Job[OptionsT]) -> Job[OptionsT]:
        """The job to run; raises ``ValueError`` if it cannot be run. Nothing is written."""
        return job

    def check(self, job: Job[Any]) -> None:
        """Raises if the run cannot start. Called before loading the model, but not in a dry run."""

    def costs(self, program: DecoderProgram) -> list[str]:
        """Returns messages on the feature's costs, printed at startup and in a dry run."""
        return []

    def first_row(self) -> dict[str, float]:
        """The feature's metrics before the first step."""
        return {}

    def wrap(self, fit: Fit, job: Job[Any]) -> Fit:
        """Returns ``fit`` wrapped to pass the feature's keyword arguments."""
        return fit

    def report(self) -> list[str]:
        """Lines for the end of the report."""
        return []
