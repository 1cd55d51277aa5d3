"""Options of fine-tuning, and their defaults, which are for two CPU cores."""

import dataclasses
from pathlib import Path
from typing import Any, Literal

from experiments.train_lm.config import MeshConfig, ScheduleConfig
from jdml.models.pretrained.narrow import FrozenDtype
from jdml.recipes.options import Count, CountOrNone, Folder, Options, Positive, Seed, Share
from jdml.train.data import LongDocuments
from jdml.train.saving.checkpointer import ResidualPolicy

HOLDOUT = 0.05


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Fine-tunes a pretrained language model on your text; the same command again resumes."""

    out: Folder = Path("runs/fine_tune")
    """Folder for checkpoints, metrics, the report and the model."""
    resume: Literal["auto", "never", "must"] = "auto"
    """auto: continue from the newest checkpoint, if there is one."""
    residual: ResidualPolicy = "sum"
    """Compression errors of error feedback, if the number of workers changes: keep their sum, or
    the mean's share; reset: discard them."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """Name on Hugging Face's hub (owner/name, owner/name@revision); or a folder in its format, on a
    disk or in a bucket; or a .gguf file."""
    data: tuple[Path, ...] = ()
    """Text, tables of documents or conversations (.jsonl, .csv, .parquet), folders of them, or
    data sets on Hugging Face's hub (owner/name); default: functions of Python's standard library
    with their docstrings."""
    mix: tuple[Positive, ...] | None = None
    """Relative frequency of the documents of each --data; by default equal."""
    column: str | None = None
    """Column of a table with the text or the conversation; common names are found automatically."""
    data_encoding: str | None = None
    """Encoding of text that is not UTF-8 and has no byte-order mark, such as cp1252."""
    long: LongDocuments = "refuse"
    """Documents longer than --seq-len: refuse (an error), split, cut (truncate), or drop them."""
    seq_len: Count = 256
    """Context window: tokens of a row, which may contain several documents."""
    holdout: Share = HOLDOUT
    """Fraction of the documents, at the end, to use for validation. By default, a folder or data
    set with a validation split uses that instead."""

    mesh: MeshConfig = dataclasses.field(default_factory=lambda: MeshConfig(model=1))
    simulate: Count = 2
    """Number of devices to simulate without an accelerator; 1 uses the CPU as a single device."""
    dtype: Literal["float32", "bfloat16"] | None = None
    """Dtype of activations; by default bfloat16 on an accelerator, and float32 on a CPU."""
    remat: Literal["none", "dots", "full"] | None = None
    """What the backward pass recomputes; full needs the least memory. By default dots, and full
    with a --frozen-dtype other than float32."""

    rank: CountOrNone = 8
    """Rank of the adapters (LoRA); 0 trains all weights instead."""
    targets: str = "^(?!head)"
    """Layers that get adapters: a regular expression for their paths, such as attention."""
    codec: Literal["int8", "int4", "one_bit", "none"] = "int8"
    """Compression of the gradients, with error feedback; none: exact f32."""

    steps: Count = 30
    """Optimiser steps of the whole run, over which the learning rate schedule extends."""
    batch: Count = 2
    """Rows of one step, over all workers."""
    accumulate: Count = 1
    """Micro-batches per step."""
    schedule: ScheduleConfig = dataclasses.field(
        default_factory=lambda: ScheduleConfig(peak=1e-3, warmup_steps=4)
    )
    clip: Positive = 1.0
    """Maximum global norm of the mean gradient."""
    seed: Seed = 0
    """Seed of the adapters and of the order of the data."""

    eval_every: CountOrNone = 0
    """Steps from one evaluation to the next; 0 evaluates before the first step and at the end."""
    eval_batches: Count = 4
    """Batches of one evaluation."""
    save_every: CountOrNone = 10
    """Steps from one checkpoint to the next; 0 saves only at the end."""
    keep: Count = 2
    """Number of checkpoints to keep."""
    samples: CountOrNone = 2
    """Held-out documents that the model answers or continues, before and after training."""
    sample_tokens: Count = 32
    """Maximum number of tokens in an answer."""

    columns: tuple[str, ...] = ()
    """Known names and your columns for them, such as prompt=problem completion=solution."""
    template: Path | None = None
    """File with a chat template instead of the model's; it is saved with the model. none joins
    prompt and completion without a template."""
    validation: tuple[Path, ...] = ()
    """Files, folders or data sets for validation, instead of --holdout."""
    split: str | None = None
    """Split of each --data to train on; by default train. all includes test and validation."""
    subset: str | None = None
    """Configuration of a data set that has several."""
    prepared: Folder | None = None
    """Folder for the tokenised text, which runs can share; by default prepared/ in --out."""
    show: CountOrNone = 0
    """Prepare the text, print this many documents as the model gets them, and do not train."""

    frozen_dtype: FrozenDtype = "float32"
    """How the weights are stored while adapters are trained: 4, 2, 1.06 or 0.56 bytes each."""
    save_dtype: Literal["base", "float32", "bfloat16", "float16"] | None = None
    """Dtype of the saved model; base: that of --model. By default float32, and base with a
    --frozen-dtype other than float32."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.frozen_dtype != "float32" and not self.rank:
            raise ValueError(
                f"--frozen-dtype {self.frozen_dtype} is for weights that are not trained, but "
                "--rank 0 trains all of them; leave out one of the two."
            )
        if self.mix and len(self.mix) != len(self.data):
            raise ValueError(
                f"--mix has {len(self.mix)} numbers, but --data has {len(self.data)} paths; give "
                "one number for each path."
            )
        if self.validation and self.holdout != HOLDOUT:
            raise ValueError("--validation replaces --holdout; give one of them.")
        self.column_names()

    def column_names(self) -> dict[str, str]:
        """``--columns`` as a mapping."""
        names = {name: own for name, _, own in (pair.partition("=") for pair in self.columns)}
        if len(names) < len(self.columns) or not all(names.values()):
            raise ValueError(
                f"--columns {' '.join(self.columns)}: expected each name once, with its column, "
                "such as prompt=problem completion=solution."
            )
        return names

    def identity(self) -> dict[str, Any]:
        """The options that must be equal in a checkpoint from which the run resumes."""
        names = ["rank", "targets", "codec", "steps", "accumulate", "schedule", "clip", "seed"]
        if self.frozen_dtype != "float32":  # runs in float32 have never recorded it
            names.append("frozen_dtype")
        return {name: value for name, value in dataclasses.asdict(self).items() if name in names}
