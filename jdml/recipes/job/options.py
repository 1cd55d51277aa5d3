"""The options that ``jdml train`` and ``jdml finetune`` have in common.

Field docstrings are the text of ``--help``. A default of None or ``auto_default(...)`` marks an
option whose value the command may choose from the data, model and devices.
"""

import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar, Literal, cast

from jdml.models.pretrained.quantized_shapes import FrozenDtype
from jdml.recipes.data.documents import DataOptions
from jdml.recipes.islands.options import IslandOptions
from jdml.recipes.layout import LayoutOptions
from jdml.recipes.methods import MethodOptions
from jdml.recipes.options import Count, CountOrNone, Folder, Options, Positive, Seed
from jdml.recipes.parse.unset import auto_default, fixed_default, is_unset
from jdml.recipes.privacy.options import PrivacyOptions, refuse_uncovered
from jdml.train.monitor.trackers import TensorBoard, Tracker, WeightsAndBiases
from jdml.train.privacy.access import WithPrivateMetrics
from jdml.train.running.settings import Resume


@dataclasses.dataclass(frozen=True, kw_only=True)
class RunOptions(Options):
    """The run: its folder, its length, its checkpoints and what it shows."""

    usual_batch: ClassVar[int] = 32
    alternatives: ClassVar = (("steps", "epochs"), ("holdout", "validation"))

    out: Folder = dataclasses.field(default=Path("runs/train_lm"), kw_only=False)
    """Folder for checkpoints, metrics, the report and the model, on a disk or in a bucket."""
    resume: Resume = "auto"
    """auto: continue from the newest checkpoint, if there is one."""
    dry_run: bool = False
    """Show the model, the mesh, each phase's memory, a step's bytes and a sample; do not train."""

    steps: Count = auto_default(200)
    """Steps of the whole run; by default at least one pass over the data. A larger number continues
    a finished run."""
    epochs: Positive | None = None
    """Passes over the data, instead of --steps."""
    batch: Count | None = None
    """Global batch size, in rows (packed sequences); by default it grows with the data."""
    seed: Seed = fixed_default(0)
    """Seed of new parameters, of the order of the data and of dropout."""

    eval_every: CountOrNone | None = None
    """Steps from one evaluation to the next; 0 evaluates only at the end. By default about a tenth
    of the run, or more if evaluations are long."""
    eval_batches: Count = auto_default(8)
    """Batches of one evaluation; for finetune by default all validation data, up to 500
    documents."""
    best: bool | None = None
    """Keep the parameters with the lowest validation loss in best/, and save them as the model. By
    default on with --data and validation data, except with privacy, islands or --compare."""
    early_stopping: CountOrNone | None = None
    """End the run once this many evaluations in a row are over 1 % above the lowest; 0: never. By
    default those of one pass, if the command has chosen a length of several passes."""
    save_every: CountOrNone | None = None
    """Steps from one checkpoint to the next; 0 saves only at the end. By default about a twentieth
    of the run, and at most 500."""
    keep: Count | None = None
    """Number of checkpoints to keep; by default as many as the run has kept so far, or 2."""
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


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobOptions(LayoutOptions, MethodOptions, RunOptions, DataOptions):
    """Training together with other machines."""

    islands: IslandOptions = dataclasses.field(default_factory=IslandOptions)
    privacy: PrivacyOptions = dataclasses.field(default_factory=PrivacyOptions)
    # Only ``jdml finetune`` has this option.
    frozen_dtype = cast(FrozenDtype, "float32")  # type: ignore[redundant-cast]

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.is_private:
            refuse_uncovered(self)
        if self.best or self.early_stopping:
            name = "--best" if self.best else "--early-stopping"
            if self.islands.store is not None:
                raise ValueError(f"{name} would give each island a different model; leave it out.")
            if self.eval_every == 0:
                raise ValueError(f"{name} compares evaluations; give --eval-every, such as 50.")
            if self.holdout == 0:
                raise ValueError(f"{name} needs validation data; leave out --holdout 0.")
        if self.gpus is not None and not self.dry_run:
            raise ValueError("--gpus names GPUs that are not attached; add --dry-run.")

    @property
    def can_scale_loss(self) -> bool:
        """Whether float16 loss scaling is available. Pipelines and DP-SGD do not support it."""
        return self.mesh.stage == 1 and not self.is_private

    @property
    def planned_algorithm(self) -> str:
        return "exact" if (self.method, self.codec) == ("sync", "none") else "int8"

    @property
    def is_private(self) -> bool:
        return self.privacy.epsilon is not None

    @property
    def is_preview(self) -> bool:
        """Whether the command only prints what it would do, and writes nothing."""
        return self.dry_run or self.num_shown > 0

    # Only ``jdml finetune`` has the options behind the following properties, and overrides them.

    @property
    def num_shown(self) -> int:
        """The number of documents to print instead of training."""
        return 0

    @property
    def adapter_rank(self) -> int:
        """The rank of the adapters; 0 if all weights are trained."""
        return 0

    @property
    def dtype_of_saved(self) -> str | None:
        """The dtype that was asked for the saved model, if any."""
        return None

    def trackers(self, folder: Path, name: str) -> list[Tracker]:
        """Further destinations of a run's metrics; raises an error if a package is missing."""
        trackers: list[Tracker] = []
        if self.tensorboard:
            board = TensorBoard(folder / "tensorboard")
            # These files are in the run's folder, and as protected as its log.
            trackers.append(WithPrivateMetrics(board) if self.is_private else board)
        if self.wandb:
            config = json.loads(json.dumps(dataclasses.asdict(self), default=str))
            trackers.append(WeightsAndBiases(self.wandb, folder, name, config))
        return trackers

    def replaced(self) -> dict[str, str]:
        """The options that have no effect, each with the option that takes its place.

        Their default values are accepted, because a ``config.yaml`` may have them.
        """
        replacements = {} if self.epochs is None else {"steps": "epochs"}
        replacements |= {"holdout": "validation"} if self.validation else {}
        return replacements if self.gpus is None else replacements | {"simulate": "gpus"}

    def warnings(self) -> Iterator[str]:
        """A line for each option that was given and has no effect."""
        for name, other in self.replaced().items():
            if not is_unset(value := getattr(self, name)):
                yield f"--{name} {value} has no effect together with --{other}."
