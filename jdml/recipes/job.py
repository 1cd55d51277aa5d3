"""What ``jdml train`` and ``jdml finetune`` have in common: their options, and a run with them."""

import dataclasses
import json
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar, Literal

import jax
import optax
from rich.console import Console

from jdml import train
from jdml.models import Transformer, TransformerConfig
from jdml.recipes.config_file import write_config
from jdml.recipes.fields import defaults_of
from jdml.recipes.islands import IslandOptions, run_as_island
from jdml.recipes.layout import (
    Layout,
    LayoutOptions,
    Training,
    batch_multiple,
    flops_per_token,
    peak_flops,
)
from jdml.recipes.methods import MethodOptions, build_optimizer, method_advice
from jdml.recipes.options import Count, CountOrNone, Folder, Options, Positive, Seed
from jdml.train.monitor.trackers import TensorBoard, Tracker, WeightsAndBiases
from jdml.train.runs import Resume, check_resume


@dataclasses.dataclass(frozen=True, kw_only=True)
class RunOptions(Options):
    """The run: its folder, its length, its checkpoints and what it shows."""

    usual_batch: ClassVar[int] = 32

    out: Folder = dataclasses.field(default=Path("runs/train_lm"), kw_only=False)
    """Folder for checkpoints, metrics, the report and the model, on a disk or in a bucket."""
    resume: Resume = "auto"
    """auto: continue from the newest checkpoint, if there is one."""
    dry_run: bool = False
    """Show the model, the mesh, a device's memory, a step's bytes and a sample; train nothing."""

    steps: Count = 200
    """Steps of the whole run, over which the learning rate's schedule extends. A larger number
    continues a finished run."""
    epochs: Positive | None = None
    """Passes over the data, instead of --steps."""
    batch: Count | None = None
    """Rows of one step, over all workers. By default 32 for train and 2 for finetune, rounded up
    to what the mesh divides."""
    seed: Seed = 0
    """Seed of new parameters, of the order of the data and of dropout."""

    eval_every: CountOrNone | None = None
    """Steps from one evaluation to the next; 0 evaluates only at the end. By default 50 for train;
    for finetune a tenth of the run, at least twice --eval-batches; in whole rounds of --every."""
    eval_batches: Count = 8
    """Batches of one evaluation."""
    best: bool = False
    """Keep the parameters with the lowest validation loss in best/, and save them as the model."""
    save_every: CountOrNone | None = None
    """Steps from one checkpoint to the next; 0 saves only at the end. By default 50 for train and
    10 for finetune, in whole rounds of --every."""
    keep: Count = 2
    """Number of checkpoints to keep."""
    if_not_finite: Literal["stop", "skip", "back"] = "stop"
    """After a loss that is not finite: stop the run; skip the step; or go back to the newest
    checkpoint and continue with later batches."""

    tensorboard: bool = False
    """Also write the metrics for TensorBoard, into the run's folder."""
    wandb: str | None = None
    """Project at Weights & Biases that also receives the metrics; WANDB_MODE=offline sends none."""
    profile: CountOrNone = 0
    """Steps that JAX's profiler traces, from the third on, into the run's folder; 0: none."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.epochs is not None and self.steps != type(self).steps:
            raise ValueError(f"--epochs replaces --steps {self.steps}; give one of them.")
        if self.best and self.eval_every == 0:
            raise ValueError("--best compares evaluations; give --eval-every, such as 50.")


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobOptions(LayoutOptions, MethodOptions, RunOptions):
    """Other machines."""

    islands: IslandOptions = dataclasses.field(default_factory=IslandOptions)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.islands.store is not None and self.epochs is not None:
            raise ValueError(
                "--epochs depends on each island's data; give all islands the same --steps."
            )
        if self.islands.store is not None and self.best:
            raise ValueError("--best would give each island another model; leave it out.")

    def trackers(self, folder: Path, name: str) -> list[Tracker]:
        """Further destinations of a run's metrics; raises an error if a package is missing."""
        found: list[Tracker] = []
        if self.tensorboard:
            found.append(TensorBoard(folder / "tensorboard"))
        if self.wandb:
            plain = json.loads(json.dumps(dataclasses.asdict(self), default=str))
            found.append(WeightsAndBiases(self.wandb, folder, name, plain))
        return found


def first_console() -> Console:
    """Prints plain lines, on the first process only."""
    return Console(quiet=jax.process_index() != 0, highlight=False, markup=False, soft_wrap=True)


def saved_record(folder: Path) -> dict[str, Any]:
    """The record of a run's newest checkpoint that has one; empty if there is none."""
    saved = train.Checkpointer(folder / "checkpoints", read_only=True)
    for step in reversed(saved.steps()):
        try:
            return saved.metadata(step)
        except (OSError, ValueError):
            continue  # restoring warns of it
    return {}


def batch_of(options: JobOptions, folder: Path, shape: TransformerConfig) -> int:
    """``--batch``, or that of the run in the folder, or the usual one that the mesh divides."""
    if given := options.batch or (saved_record(folder).get("data") or {}).get("batch"):
        return int(given)
    multiple = batch_multiple(options, shape=shape)
    return -(-options.usual_batch // multiple) * multiple


def keep_options(options: JobOptions, folder: Path) -> None:
    """Writes ``config.yaml`` into ``--out``, unless another run is using ``folder``."""
    with train.Checkpointer(folder / "checkpoints") as checkpointer:
        checkpointer.claim()
        if jax.process_index() == 0:
            file = options.out / "config.yaml"
            is_users = file.exists() and not file.read_bytes().startswith(b"# All options of a run")
            write_config(options, options.out / "config.resolved.yaml" if is_users else file)


@dataclasses.dataclass(frozen=True)
class Job:
    """One run of a recipe.

    Attributes:
      recipe: The command.
      options: Its options.
      name: The run's name in messages.
      folder: The run's folder.
      shape: The model's configuration, without the changes that the layout needs.
      layout: The mesh, and how it divides the work.
      num_steps: Steps of the whole run.
      identity: What a checkpoint must have in common with the options, besides ``shape``.
      console: Where to print.
      may_change: The keys of ``identity`` that have no effect on this run.
    """

    recipe: Literal["train", "finetune"]
    options: JobOptions
    name: str
    folder: Path
    shape: TransformerConfig
    layout: Layout
    num_steps: int
    identity: Mapping[str, Any]
    console: Console
    may_change: tuple[str, ...] = ()

    def check(self) -> None:
        """Refuses another run's folder, and says what may not work; nothing is compiled."""
        saved = train.Checkpointer(
            self.folder / "checkpoints", read_only=True, **self._comparison("island", "weights")
        )
        check_resume(saved, self.options.resume)
        self.optimizer()
        planned = (saved_record(self.folder).get("config") or {}).get("steps", self.num_steps)
        if self.num_steps < planned:
            raise ValueError(
                f"{self.folder} holds a run of {planned} steps, which cannot be shortened to "
                f"{self.num_steps}. Give --steps {planned} or more, or another --out."
            )
        if self.num_steps > planned:
            self.console.print(
                f"{self.name}: goes on to {self.num_steps} steps instead of {planned}, with the "
                "learning rate of the longer schedule"
            )
        for line in method_advice(self.options, self.num_steps, self.layout.num_workers):
            self.console.print(line)

    @property
    def local_steps(self) -> bool:
        """Whether several workers take steps in which they need not communicate."""
        return self.options.interval > 1 and self.layout.num_workers > 1

    @property
    def eval_every(self) -> int:
        """``--eval-every``, or an interval that gives a curve for a small share of the time."""
        if self.options.eval_every is not None:
            return self.options.eval_every
        tenth = max(self.num_steps // 10, 2 * self.options.eval_batches)
        return self._in_rounds(50 if self.recipe == "train" else tenth)

    @property
    def save_every(self) -> int:
        """``--save-every``, or the command's default."""
        if self.options.save_every is not None:
            return self.options.save_every
        return self._in_rounds(50 if self.recipe == "train" else 10)

    def _in_rounds(self, steps: int) -> int:
        """Rounds up to whole rounds, within which the workers should not wait for each other."""
        every = self.options.interval if self.local_steps else 1
        return -(-steps // every) * every

    def length(self, batch: int, seq_len: int) -> str:
        """A line on the steps and the evaluations."""
        return (
            f"{self.num_steps:,} steps of {batch} rows of {seq_len} tokens; an evaluation reads at "
            f"most {self.options.eval_batches * batch:,} rows (--eval-batches)"
        )

    def optimizer(self) -> optax.GradientTransformation:
        """The chain of the method and the optimiser."""
        layout = self.layout
        return build_optimizer(self.options, self.num_steps, layout.workers, layout.num_workers)

    def training(self, model: Transformer, frozen: Any = None) -> Training:
        """The step and the evaluation for a model on the layout's mesh."""
        skip = self.options.if_not_finite == "skip"
        return self.layout.training(
            model,
            self.optimizer(),
            frozen=frozen,
            skip_not_finite=skip,
            local_steps=self.local_steps,
        )

    def run(
        self,
        training: Training,
        batches: Any,
        evaluate: Callable[[Any], dict[str, float]],
        *,
        adapters: bool = False,
        files: Mapping[str, bytes | str] | None = None,
    ) -> train.RunResult:
        """Trains, alone or as an island; exits with ``STOPPED`` if a signal has stopped it.

        The trained arrays of ``training.params`` may be deleted.
        """
        options, sizes, peak = self.options, self.layout.sizes, peak_flops(self.layout)
        work = flops_per_token(self.shape, batches.seq_len, adapters)
        arguments = (training.made, training.params, batches, self.folder, self.num_steps)
        keywords: dict[str, Any] = self._comparison() | {
            "key": options.seed,
            "evaluate": evaluate,
            "eval_every": self.eval_every,
            "save_every": self.save_every,
            "keep": options.keep,
            "best": "val_loss" if options.best else None,
            "residual": options.residual,
            "if_not_finite": "back" if options.if_not_finite == "back" else "stop",
            "trackers": options.trackers(self.folder, self.name),
            "profile": options.profile,
            "peak_tokens_per_second": peak and peak / work,
            "counted_axes": [axis for axis in ("stage", "fsdp") if getattr(sizes, axis) > 1],
            "name": self.name,
            "console": self.console,
        }
        if options.islands.store is None:
            result = train.run(*arguments, donate=True, **keywords)
        else:
            keywords |= {"options": options, "recipe": self.recipe, "model": self.shape}
            result = run_as_island(*arguments, files=files, **keywords)
        if not result.finished:
            self.console.print(
                f"Stopped and saved in {options.out}; run the same command again to continue."
            )
            sys.exit(train.STOPPED)
        if options.best:
            self.console.print(f"{self.name}: the validation loss was lowest at step {result.step}")
        return result

    def _comparison(self, *unknown: str) -> dict[str, Any]:
        """The arguments by which a ``Checkpointer`` refuses the checkpoint of another run."""
        own = {"model": dataclasses.asdict(self.shape), "steps": self.num_steps}
        return {
            "config": {**self.identity, **own},
            "defaults_of": defaults_of(type(self.options)) | {"model": self.shape},
            "may_change": ("steps", *self.may_change, *unknown),
        }
