"""Options of the local SGD experiment; by default eleven runs of a minute or two."""

import dataclasses
import math
from pathlib import Path
from typing import Annotated, ClassVar

from experiments.local_sgd.methods import METHODS, SMALL_METHODS, SYNCHRONOUS, Method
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

DECODER = TransformerConfig(remat="none", unroll=True)
"""The byte-level decoder of ``make train``, with 853,120 parameters."""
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
    """Trains by local SGD, DiLoCo, SparseLoCo and their variants; a second call resumes."""

    default_batch: ClassVar[int] = 8

    out: Folder = Path("runs/local_sgd")
    """Folder for checkpoints, metrics and the report."""
    methods: Annotated[tuple[str, ...], Among(tuple(METHODS | SMALL_METHODS))] = tuple(METHODS)
    """Methods to train with. A name with H= selects a smaller task, with other defaults."""
    quick: bool = False
    """A test of 128 steps, in the subfolder quick; it also sets the warm-up and the evaluations."""

    data: tuple[Path, ...] = ()
    """Text files or folders of text; default: Python's standard library."""
    holdout: Share = 0.05
    """Fraction of the corpus, at its end, to use for validation."""
    model: TransformerConfig = DECODER
    """Shape of the decoder; its vocabulary follows the data."""
    workers: Count = 4
    """Number of workers, each on its own (simulated) device."""

    steps: Count = 900
    """Optimizer steps of a run and of its schedule; best a whole number of rounds."""
    batch: Count | None = None
    """Sequences per step, over all workers; default: 8, rounded up to a multiple of workers."""
    seq_len: Count = 64
    """Bytes per sequence."""
    warmup_steps: CountOrNone = 50
    """Steps of linear warm-up of the learning rate, followed by a cosine decay to zero."""
    weight_decay: NotNegative = 0.1
    """Weight decay of the inner optimizer, on matrices."""
    clip: Positive = 1.0
    """Maximum global norm of the mean gradient, or of each worker's own gradient."""
    seed: Seed = 0
    """Seed of the parameters and of the order of the data."""

    eval_every: Count = 300
    """Approximate number of steps between evaluations, rounded to whole rounds."""
    eval_batches: Count = 64
    """Batches of one evaluation."""
    save_every: CountOrNone = 300
    """Steps between checkpoints."""
    link_mbit: Positive = 100.0
    """Bandwidth in Mbit/s of the link for which the time of the exchanges is predicted."""
    link_ms: NotNegative = 10.0
    """Latency of this link in milliseconds."""
    every: Count | None = None
    """Steps H of a round; default: each method's own, for which its rates were chosen."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.batch is not None and self.batch % self.workers:
            raise ValueError(
                f"--batch {self.batch} must be a multiple of --workers {self.workers}; pass "
                f"--batch {self._round_up(self.batch)}, or leave it out."
            )

    @property
    def batch_size(self) -> int:
        """Sequences per step, over all workers."""
        return self.batch or self._round_up(self.default_batch)

    def _round_up(self, batch: int) -> int:
        return self.workers * math.ceil(batch / self.workers)

    def steps_of(self, method: Method) -> int:
        """Optimizer steps of a method; with a large batch, one for each whole round."""
        return max(1, self.steps // method.batch_factor)

    def method(self, name: str) -> Method:
        """The settings of a method."""
        method = self._methods()[name]
        if method.every is None or self.every is None:
            return method
        return dataclasses.replace(method, every=self.every)

    def folder(self, name: str, method: Method) -> Path:
        """The folder of a run; the search and the comparison share those of equal settings."""
        return self.out / slug(name) / slug(rates(method))

    def _methods(self) -> dict[str, Method]:
        return SMALL_METHODS | METHODS

    def quickly(self) -> Config:
        """The options of the quick test."""
        return dataclasses.replace(
            self, steps=128, warmup_steps=10, eval_every=50, eval_batches=2, out=self.out / "quick"
        )

    def identity(self) -> dict[str, object]:
        """The options that must be equal in a finished run to be part of this experiment."""
        free = {"out", "methods", "quick", "data", "eval_every", "eval_batches", "save_every"}
        free |= {"link_mbit", "link_ms", "every"}
        values = dataclasses.asdict(self) | {"batch": self.batch_size}
        return {name: value for name, value in values.items() if name not in free}


@dataclasses.dataclass(frozen=True)
class SmallConfig(Config):
    """Trains a decoder of 28,768 parameters by local SGD and DiLoCo, with rounds of up to 64 steps.

    Commands that name one of its methods, or whose folder holds its runs, have these defaults.
    """

    default_batch: ClassVar[int] = 32

    methods: Annotated[tuple[str, ...], Among(tuple(SMALL_METHODS))] = tuple(SMALL_METHODS)
    model: TransformerConfig = SMALL
    workers: Count = 8
    steps: Count = 4800
    eval_every: Count = 200
    save_every: CountOrNone = 1200

    def folder(self, name: str, method: Method) -> Path:
        return self.out / slug(name)

    def _methods(self) -> dict[str, Method]:
        return SMALL_METHODS


def is_small(config: Config) -> bool:
    """Whether the command is meant for :class:`SmallConfig`."""
    if set(config.methods) - set(METHODS):
        return True
    out = config.quickly().out if config.quick else config.out
    has_runs = any((out / slug(name) / "checkpoints").exists() for name in SMALL_METHODS)
    return has_runs and config.methods in (tuple(METHODS), (SYNCHRONOUS,))


def rates(method: Method) -> str:
    """``"0.002, outer 0.7 0.5"``."""
    outer = "" if method.outer is None else ", outer {:g} {:g}".format(*method.outer)
    return f"{method.peak:g}{outer}"


def slug(name: str) -> str:
    """A folder name for a method."""
    return "-".join(name.replace("=", "").replace(",", "").split())
