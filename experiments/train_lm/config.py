"""Options of the main job, and their defaults: under two minutes on two CPU cores."""

import dataclasses
from pathlib import Path
from typing import Literal

from jdml.models.transformer import TransformerConfig
from jdml.recipes.options import (
    Count,
    CountOrNone,
    Folder,
    Fraction,
    NotNegative,
    Options,
    Positive,
    Seed,
    Share,
)
from jdml.train.saving.checkpointer import ResidualPolicy

CodecName = Literal[
    *("int8", "int4", "int2", "fp8", "e3m0", "bf16", "one_bit", "terngrad", "qsgd"),
    *("top_k", "random_k", "power_sgd", "none"),
]


@dataclasses.dataclass(frozen=True)
class MeshConfig:
    """Sizes of the mesh axes; at most one may be -1, which stands for all remaining devices."""

    data: int = -1
    """Number of workers, each with the whole model."""
    fsdp: Count = 1
    """Devices of one worker that shard its samples, and its parameters along embed."""
    model: int = 0
    """Devices that shard heads, hidden units and vocabulary; 0: 2, or 1 if devices are odd."""


@dataclasses.dataclass(frozen=True)
class ScheduleConfig:
    """Learning rate: a linear warm-up, then a decay to a fraction of the peak."""

    peak: Positive = 4e-3
    warmup_steps: CountOrNone = 10
    decay: Literal["cosine", "linear", "constant"] = "cosine"
    final_fraction: Fraction = 0.0


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Trains a decoder transformer; the same command resumes an interrupted run."""

    out: Folder = Path("runs/train_lm")
    """Folder for checkpoints, metrics and the report."""
    resume: Literal["auto", "never", "must"] = "auto"
    """auto: continue from the newest checkpoint, if there is one."""
    residual: ResidualPolicy = "sum"
    """Compression errors of error feedback, if the number of workers changes: keep their sum, or
    the mean's share; reset: discard them."""

    data: Path | None = None
    """Text file, folder of text, or token file (.bin, .npy); default: Python's standard library."""
    data_dtype: str | None = None
    """Integer type of the ids in a .bin file, such as uint16; >u2 if they are big-endian."""
    data_encoding: str | None = None
    """Encoding of text that is not UTF-8 and has no byte-order mark, such as cp1252."""
    vocab_size: Count | None = None
    """Number of token ids; required for a token file."""
    holdout: Share = 0.05
    """Fraction of the corpus, at its end, to use for validation."""

    mesh: MeshConfig = dataclasses.field(default_factory=MeshConfig)
    simulate: Count = 8
    """Number of devices to simulate without an accelerator; 1 uses the CPU as a single device."""
    model: TransformerConfig = dataclasses.field(default_factory=TransformerConfig)
    """Shape and precision (--model.dtype) of the decoder; the data determines its vocabulary."""

    codec: CodecName = "int8"
    """Compression of the gradients; none: exact f32."""
    block: Count | None = None
    """Elements that share a scale; the default depends on the codec."""
    fraction: Fraction = 0.01
    """Fraction of the elements that top_k and random_k send."""
    levels: Count = 7
    """Quantisation levels of qsgd."""
    rank: Count = 4
    """Rank of power_sgd."""
    error_feedback: bool = True
    """Add the compression error of one step to the next. power_sgd always does so; terngrad and
    qsgd, which are unbiased, never."""
    topology: Literal["two_phase", "ring", "tree", "all_gather"] | None = None
    """Algorithm of the all-reduce; by default all_gather for sparse and unbiased codecs, two_phase
    for others."""
    compare: bool = True
    """Also train with the exact mean and compare the results, unless codec is none."""

    steps: Count = 200
    """Optimiser steps of the whole run, over which the learning rate schedule extends."""
    batch: Count = 32
    """Sequences per step, over all workers."""
    seq_len: Count = 128
    """Tokens per sequence."""
    accumulate: Count = 1
    """Micro-batches per step."""
    schedule: ScheduleConfig = dataclasses.field(default_factory=ScheduleConfig)
    weight_decay: NotNegative = 0.1
    """Weight decay of AdamW, on matrices."""
    clip: Positive = 1.0
    """Maximum global norm of the mean gradient."""
    seed: Seed = 0
    """Seed of the parameters, the order of the data and the generated text."""

    eval_every: CountOrNone = 50
    """Steps from one evaluation to the next; 0 evaluates only at the end."""
    eval_batches: Count = 8
    """Batches of one evaluation."""
    if_not_finite: Literal["stop", "skip", "back"] = "stop"
    """After a loss that is not finite: stop the run; skip the step; or go back to the newest
    checkpoint and continue with later batches."""
    save_every: CountOrNone = 50
    """Steps from one checkpoint to the next; 0 saves only at the end."""
    keep: Count = 2
    """Number of checkpoints to keep."""
    tensorboard: bool = False
    """Also write the metrics for TensorBoard, into the run's folder."""
    wandb: str | None = None
    """Project at Weights & Biases that also receives the metrics; WANDB_MODE=offline sends none."""
    profile: CountOrNone = 0
    """Steps that JAX's profiler traces, from the third on, into the run's folder; 0: none."""
    sample_tokens: CountOrNone = 300
    """Tokens to generate at the end; 0 generates none."""
    prompt: str = "def "
    """Beginning of the generated text, for byte-level models."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.seq_len > self.model.max_seq_len:
            raise ValueError(
                f"--seq-len {self.seq_len} is longer than --model.max-seq-len "
                f"{self.model.max_seq_len}; increase one or decrease the other."
            )
        length = (len(self.prompt.encode()) or 1) + self.sample_tokens
        if self.sample_tokens and length > self.model.max_seq_len:
            raise ValueError(
                f"--sample-tokens {self.sample_tokens} and the prompt are {length} tokens, but "
                f"--model.max-seq-len is {self.model.max_seq_len}; generate fewer tokens."
            )

    def identity(self, codec: str) -> dict[str, object]:
        """The options that must be equal in a checkpoint from which the run resumes."""
        free = {
            "out",
            "resume",
            "residual",
            "data",
            "data_encoding",
            "simulate",
            "mesh",
            "codec",
            "compare",
            "eval_every",
            "eval_batches",
            "save_every",
            "if_not_finite",
            "keep",
            "tensorboard",
            "wandb",
            "profile",
            "sample_tokens",
            "prompt",
        }
        kept = {k: v for k, v in dataclasses.asdict(self).items() if k not in free}
        return kept | {"codec": codec}
