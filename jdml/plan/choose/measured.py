"""The distributed training methods that ``jdml choose`` ranks, with their measured losses.

Each loss is relative to "exact" training: a synchronous, uncompressed all-reduce in every step. In
the methods' names, H is the number of local steps between exchanges.
"""

from dataclasses import dataclass, replace
from typing import Literal

from jdml.communicate import codecs, error_feedback
from jdml.communicate.codecs.sparse_tiles import SparseTiles
from jdml.communicate.compression import Compression

Kind = Literal["synchronous", "backup", "asynchronous"]
Task = Literal["pre-training", "fine-tuning"]

_BENCHMARKS = "docs/reference/benchmarks.md"
_LOCAL_SGD = "experiments/local_sgd"


@dataclass(frozen=True)
class MeasuredMethod:
    """A method and its measured loss.

    Attributes:
      name: Name in tables.
      code: Source code of the Trainer's optimizer, in which ``opt`` is the user's optimizer; or of
        a parameter server's update rule.
      loss_gap: Final loss divided by that of exact synchronous training after the same number of
        steps, minus 1; 0 if both needed the same number of steps to a loss, within their deviation.
      source: Where the loss was measured.
      codec: Compression of the exchanged data.
      every: Number of steps from one exchange to the next.
      min_rounds: Number of exchanges in the measured run, for a method that needs many.
      exact_share: Share of the steps that exchange exact gradients.
      kind: Whether workers wait for all others, for all but the slowest, or for none.
      sparse: The message that each worker sends to all others, instead of an all-reduce.
    """

    name: str
    code: str
    loss_gap: float
    source: str
    codec: Compression = None
    every: int = 1
    min_rounds: int = 1
    exact_share: float = 0.0
    kind: Kind = "synchronous"
    sparse: SparseTiles | None = None


_EXACT = MeasuredMethod("exact", "opt", 0.0, "")
_INT8 = MeasuredMethod(
    "int8", 'chain(mean_gradients("data", int8()), opt)', 0.0031, _BENCHMARKS, codecs.int8()
)
_INT4 = MeasuredMethod(
    "int4, error feedback",
    'chain(mean_gradients("data", error_feedback(int4())), opt)',
    0.0031,  # Its one run ended below exact training, which is no reason to prefer it to int8.
    _BENCHMARKS,
    error_feedback(codecs.int4()),
)
_FOR_SLOW_WORKERS = (
    MeasuredMethod(
        "backup workers",
        "Rule(backup(num_backups), average(1.0))",
        0.0,
        "experiments/backup_workers",
        kind="backup",
    ),
    MeasuredMethod(
        "asynchronous SGD",
        "Rule(asynchronous(), add(1 / num_workers))",
        0.0,
        "experiments/pace",
        kind="asynchronous",
    ),
)


def _local_steps(codec: str) -> MeasuredMethod:
    """Returns the fine-tuning entry for local SGD with the named codec and error feedback."""
    return MeasuredMethod(
        f"local SGD, H=10, {codec}",
        f'chain(opt, average_params("data", 10, codec=error_feedback({codec}())))',
        0.0,  # Its one run ended slightly below exact training, which is no reason to prefer it.
        _BENCHMARKS,
        error_feedback(getattr(codecs, codec)()),
        every=10,
    )


METHODS = (
    _EXACT,
    _INT8,
    _INT4,
    MeasuredMethod(
        "1-bit Adam",
        'one_bit_adam("data", 1e-3, warmup_steps=round(0.15 * num_steps))',
        0.0304,
        _BENCHMARKS,
        error_feedback(codecs.one_bit()),
        exact_share=0.15,
    ),
    MeasuredMethod(
        "local SGD, H=6", 'chain(opt, average_params("data", 6))', 0.0208, _LOCAL_SGD, every=6
    ),
    MeasuredMethod(
        "local SGD, H=6, int4",
        'chain(opt, average_params("data", 6, codec=error_feedback(int4())))',
        0.0198,
        _LOCAL_SGD,
        error_feedback(codecs.int4()),
        every=6,
    ),
    MeasuredMethod(
        "DiLoCo, H=6",
        'chain(opt, average_params("data", 6, sgd(0.7, momentum=0.5, nesterov=True)))',
        0.0262,
        _LOCAL_SGD,
        every=6,
        min_rounds=150,
    ),
    MeasuredMethod(
        "SparseLoCo, H=6",
        'chain(opt, sparse_loco("data", 6, outer=sgd(0.5)))',
        0.0423,
        _LOCAL_SGD,
        every=6,
        min_rounds=150,
        sparse=SparseTiles(),
    ),
    *_FOR_SLOW_WORKERS,
)
"""For pre-training, measured with decoders of 0.85 and 3.1 million parameters."""

FINE_TUNING = (
    _EXACT,
    MeasuredMethod(
        "int8, error feedback",
        'chain(mean_gradients("data", error_feedback(int8())), opt)',
        0.0,
        _BENCHMARKS,
        error_feedback(codecs.int8()),
    ),
    replace(_INT4, loss_gap=0.0),
    _local_steps("int4"),
    _local_steps("int2"),
    MeasuredMethod(
        "DiLoCo, H=10, int8",
        'chain(opt, average_params("data", 10, sgd(0.7, 0.9, nesterov=True), '
        "error_feedback(int8())))",
        0.0253,
        _BENCHMARKS,
        codecs.int8(),
        every=10,
    ),
    *_FOR_SLOW_WORKERS,
)
"""Measured by fully fine-tuning SmolLM2-135M on four workers, except the straggler methods."""

MEASURED: dict[Task, tuple[MeasuredMethod, ...]] = {
    "pre-training": METHODS,
    "fine-tuning": FINE_TUNING,
}
