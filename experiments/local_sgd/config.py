"""Options of the local SGD experiment; by default ten runs of about 100 s on two CPU cores."""

import dataclasses
from pathlib import Path
from typing import Annotated

from experiments.local_sgd.methods import METHODS
from jdml.models import TransformerConfig
from jdml.recipes.options import (
    Among,
    Count,
    CountOrNone,
    Folder,
    NotNegative,
    Options,
    Positive,
    Seed,
    Share,
)

SMALL = TransformerConfig(
    num_layers=1,
    embed_dim=32,
    num_heads=2,
    num_kv_heads=1,
    head_dim=16,
    mlp_dim=96,
    max_seq_len=512,
    remat="none",
)
"""A byte-level decoder of 28,768 parameters."""


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Trains by local SGD, DiLoCo and streaming DiLoCo; the same command again resumes."""

    out: Folder = Path("runs/local_sgd")
    """Folder for checkpoints, metrics and the report."""
    methods: Annotated[tuple[str, ...], Among(tuple(METHODS))] = tuple(METHODS)
    """Methods to train with; the report also lists finished runs of others in this folder."""
    quick: bool = False
    """A quick test of 128 steps, in the subfolder quick."""

    data: Path | None = None
    """Text file or folder of text; default: Python's standard library."""
    holdout: Share = 0.05
    """Fraction of the corpus, at its end, to use for validation."""
    model: TransformerConfig = SMALL
    """Shape of the decoder; its vocabulary follows the data."""
    workers: Count = 8
    """Number of workers, each on its own (simulated) device."""

    steps: Count = 4800
    """Optimiser steps of a run and of its schedule; 4800 is a multiple of 50 and of 64."""
    batch: Count = 32
    """Sequences per step, over all workers."""
    seq_len: Count = 64
    """Bytes per sequence."""
    warmup_steps: CountOrNone = 50
    """Steps of linear warm-up of the learning rate, followed by a cosine decay to zero."""
    weight_decay: NotNegative = 0.1
    """Weight decay of AdamW, on matrices."""
    clip: Positive = 1.0
    """Maximum global norm of the mean gradient, or of each worker's own gradient."""
    seed: Seed = 0
    """Seed of the parameters and of the order of the data."""

    eval_every: Count = 200
    """Approximate number of steps between evaluations, rounded to whole rounds."""
    eval_batches: Count = 64
    """Batches of one evaluation."""
    save_every: CountOrNone = 1200
    """Steps between checkpoints."""
    link_mbit: Positive = 100.0
    """Bandwidth in Mbit/s of the link for which the time of the exchanges is predicted."""
    link_ms: NotNegative = 10.0
    """Latency of this link in milliseconds."""

    def quickly(self) -> "Config":
        """The options of the quick test."""
        return dataclasses.replace(
            self, steps=128, warmup_steps=10, eval_every=50, eval_batches=2, out=self.out / "quick"
        )

    def identity(self) -> dict[str, object]:
        """The options that must be equal in a finished run to be part of this experiment."""
        free = {"out", "methods", "quick", "data", "eval_every", "eval_batches", "save_every"}
        free |= {"link_mbit", "link_ms"}
        return {k: v for k, v in dataclasses.asdict(self).items() if k not in free}
