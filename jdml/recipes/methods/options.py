"""The options for the method, the codec and the optimizer, and the name that they give a run.

The method determines how data-parallel workers combine gradients or models, and the codec
compresses what they send. Field docstrings are the text of ``--help``; a prefix such as "admm:"
lists the methods to which an option applies.
"""

import dataclasses
from typing import Annotated, Any, ClassVar, Literal

from jdml.aggregate.outer_settings import MOMENTUM_FROM, outer_settings, sparse_rate, warmup_rounds
from jdml.recipes.methods.table import (
    ADAMS,
    BLOCKED,
    METHODS,
    SETTINGS,
    SPARSE,
    UNBIASED,
    CodecName,
    GraphName,
    MethodName,
    OptimizerName,
)
from jdml.recipes.options import (
    Count,
    CountOrNone,
    Fraction,
    NotNegative,
    Options,
    Positive,
    Share,
    Within,
)
from jdml.recipes.parse.fields import defaults_of, spelled
from jdml.recipes.parse.unset import auto_default, fixed_default
from jdml.train.saving.checkpointer import ResidualPolicy

OUTER = ("outer_rate", "outer_momentum", "outer_warmup")

BelowOne = Annotated[float, Within(least=0, below=1)]
UpToOne = Annotated[float, Within(above=0, most=1)]


@dataclasses.dataclass(frozen=True)
class ScheduleConfig:
    """Learning rate: a linear warm-up, then a decay to a fraction of the peak."""

    peak: Positive = auto_default(4e-3)
    """Learning rate at the end of the warm-up; by default lower for wider models, and for all
    weights a tenth of that for adapters."""
    warmup_steps: CountOrNone = auto_default(10)
    """Steps in which the rate rises from 0 to the peak; by default about a twentieth of the run."""
    decay: Literal["cosine", "linear", "constant"] = fixed_default("cosine")
    """Shape of the decay, from the end of the warm-up to the last step."""
    final_fraction: Fraction = fixed_default(0.0)
    """Learning rate at the end of the decay, as a fraction of the peak."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class MethodOptions(Options):
    """How the workers exchange their work, and which optimizer takes the steps."""

    beta2: ClassVar[float] = 0.95
    """Decay rate of Adam's second moment."""
    fine_tuning: ClassVar[bool] = False
    """Whether the defaults are those for short runs from pretrained weights."""

    method: MethodName = "sync"
    """How the workers train together. sync: the mean gradient in every step; local: the mean model
    after --every steps, for slow links; diloco: the same with outer momentum, for long runs."""
    every: Count | None = None
    """Steps from one exchange to the next; by default 10, 1 for gossip and server, and at most 4
    for zero-one-adam."""
    optimizer: OptimizerName = fixed_default("adamw")
    """muon trains the hidden matrices with Muon and the rest with Adam, at AdamW's learning rates;
    sgd needs larger ones."""
    schedule: ScheduleConfig = dataclasses.field(default_factory=ScheduleConfig)
    """Learning rate: a linear warm-up, then a decay."""
    weight_decay: NotNegative = fixed_default(0.1)
    """Decoupled weight decay of the matrices; it is multiplied by the learning rate."""
    clip: Positive = fixed_default(1.0)
    """Maximum global norm of the mean gradient, or of a worker's own if there is no mean."""
    momentum: BelowOne | None = None
    """Momentum of --optimizer sgd; by default 0.9."""

    codec: Literal["auto", CodecName] = "auto"
    """Compression of what the workers exchange; none: exact f32; auto: none, but int8 with --block,
    one_bit for the variants of Adam, and its own for sparse."""
    block: Count | None = None
    """Elements that share a scale; the default depends on the codec."""
    fraction: Fraction = 0.01
    """Fraction of the elements that top_k, random_k and --method dgc send."""
    levels: Count = 7
    """Quantization levels of qsgd."""
    codec_rank: Count = 4
    """Rank of power_sgd."""
    error_feedback: bool = True
    """Add the compression error of one exchange to the next. power_sgd always does so; terngrad and
    qsgd, which are unbiased, never."""
    topology: Literal["two_phase", "ring", "tree", "all_gather"] | None = None
    """Algorithm of the all-reduce; by default all_gather for sparse and unbiased codecs and for two
    workers, else two_phase."""
    residual: ResidualPolicy = "mean"
    """Compression errors of error feedback, if the number of workers changes: keep their mean,
    or their sum; reset: discard them."""

    outer_rate: Positive | None = None
    """local, diloco, streaming-diloco, bmuf: learning rate of the outer step, by default about 1,
    or more if --every is below 5; sparse: by default 0.5 in pre-training and 1 in fine-tuning."""
    outer_momentum: BelowOne | None = None
    """diloco, streaming-diloco, bmuf: momentum of the outer step; by default 0.5 for two workers,
    0.75 for eight, and 0 if --every is below 5."""
    outer_warmup: CountOrNone | None = None
    """diloco, streaming-diloco, bmuf: rounds in which the momentum rises from 0; by default 700
    steps and at least 25 rounds, but none if --outer-momentum is given."""
    fragments: Count | None = None
    """streaming-diloco: parts of the model that are exchanged in turn; by default 2."""
    delay: CountOrNone | None = None
    """streaming-diloco, sparse: steps that an exchange may take; by default 1 and 0."""
    mixing: BelowOne | None = None
    """streaming-diloco: weight of a worker's own parameters when an exchange arrives; by default
    the worker keeps the steps of the delay instead."""
    density: UpToOne | None = None
    """sparse: fraction of the elements that a round sends; by default 1/32."""
    elasticity: Share | None = None
    """elastic: fraction of the way to the center that a worker moves in a round; by default 0.9
    divided by the number of workers."""
    rho: Positive | None = None
    """admm: penalty on the distance to the consensus; by default chosen from the updates."""
    graph: GraphName | None = None
    """gossip, choco, push-sum: which workers are neighbors; by default ring, and
    one_peer_exponential for push-sum."""
    gamma: UpToOne | None = None
    """choco: step size of the mixing; by default 1, and less for codecs below 8 bits."""
    backups: Count | None = None
    """backup: number of workers whose gradients are left out of each step; by default 1."""
    freeze_step: Count | None = None
    """one-bit-adam, zero-one-adam: step from which the variance is fixed; by default a fifth of
    the run."""

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_settings(self)
        _check_codec(self)
        _check_optimizer(self)
        _check_timing(self)

    @property
    def interval(self) -> int:
        """``--every``, or the method's default."""
        return self.every or METHODS[self.method].every

    @property
    def steps_of_delay(self) -> int:
        """``--delay``, or the method's default."""
        default = min(1, self.interval - 1) if self.method == "streaming-diloco" else 0
        return default if self.delay is None else self.delay

    @property
    def outer_step(self) -> tuple[float, float]:
        """Learning rate and momentum of the outer optimizer, which runs after each round.

        The commands set both options from :func:`usual_outer_step`. The fallbacks here serve
        scripts that leave them unset, and resumed runs that were started with these values.
        """
        if self.method == "local":
            return self.outer_rate or 1.0, 0.0
        if self.method == "sparse":
            return self.outer_rate or sparse_rate(self.fine_tuning), 0.0
        default = 0.3 if self.fine_tuning else 0.5
        momentum = default if self.outer_momentum is None else self.outer_momentum
        return self.outer_rate or 0.7, momentum

    @property
    def implies_codec(self) -> bool:
        """Whether another option asks for compression; if not, new runs replace auto by none."""
        return self.method in (*ADAMS, "sparse") or self.block is not None

    @property
    def codec_in_use(self) -> str:
        """``--codec``, or the one that auto stands for if the command has not replaced it."""
        if self.codec != "auto":
            return self.codec
        return "one_bit" if self.method in ADAMS else "int8"

    @property
    def feeds_back(self) -> bool:
        """Whether the codec is wrapped in ``error_feedback``."""
        suits_codec = self.codec not in (*UNBIASED, "power_sgd", "none")
        return METHODS[self.method].feedback and suits_codec and self.error_feedback


def usual_outer_step(options: MethodOptions, num_workers: int) -> dict[str, float]:
    """The commands' defaults for the options in :data:`OUTER` that the method takes."""
    # This method averages over the senders only, which already gives a larger update than the mean.
    if options.method == "sparse":
        return {}
    every = options.interval
    if options.optimizer == "sgd" or options.outer_momentum:
        # A rate above 1 is for the normalized steps of Adam and Muon, and replaces momentum.
        every = max(every, MOMENTUM_FROM)
    warmup = warmup_rounds(options.interval)
    rate, momentum = outer_settings(num_workers, every, warmup, options.steps_of_delay)
    defaults = {"outer_rate": round(rate, 2), "outer_momentum": round(momentum, 2)}
    if momentum and options.outer_momentum is None:
        defaults["outer_warmup"] = warmup
    return {name: x for name, x in defaults.items() if name in METHODS[options.method].settings}


def _check_settings(options: MethodOptions) -> None:
    """Rejects method-specific options that the chosen method does not use or support."""
    for name in SETTINGS:
        value = getattr(options, name)
        if value is None or name in METHODS[options.method].settings:
            continue
        if name == "every" and value == 1:  # true of every method without an interval
            continue
        users = [key for key, method in METHODS.items() if name in method.settings]
        raise ValueError(
            f"--{spelled(name)} {value} is not used by --method {options.method}; leave it out, or "
            f"use --method {', '.join(users)}."
        )
    if options.method == "choco" and options.graph not in (None, "ring", "complete"):
        raise ValueError(
            f"--graph {options.graph} is directed, but --method choco needs neighbors that send "
            "to each other; use ring or complete."
        )


def _check_codec(options: MethodOptions) -> None:
    name, method = options.codec_in_use, METHODS[options.method]
    if options.method == "sparse" and (options.codec != "auto" or options.block):
        given = f"--block {options.block}" if options.block else f"--codec {name}"
        raise ValueError(
            f"{given}: --method sparse has its own 2-bit format; leave it out, and set the bytes "
            "with --density."
        )
    if name not in method.codecs:
        raise ValueError(
            f"--codec {name} does not work with --method {options.method}; use one of "
            f"{', '.join(method.codecs)}."
        )
    if options.block is not None and name not in (*BLOCKED, "none"):
        raise ValueError(
            f"--block {options.block}: {name} has no blocks; leave --block out, or use one of "
            f"{', '.join(BLOCKED)}."
        )
    if name == "power_sgd" and options.topology not in (None, "two_phase"):
        raise ValueError(
            f"--topology {options.topology}: power_sgd has its own exchange; leave --topology out."
        )
    if not options.fraction and (name in SPARSE or options.method == "dgc"):
        raise ValueError("--fraction 0 sends nothing; give a fraction above 0, such as 0.01.")
    if not options.error_feedback and options.method in ("sparse", "dgc", "choco"):
        raise ValueError(
            f"--no-error-feedback: --method {options.method} always keeps what it has not sent; "
            "leave the option out."
        )


def _check_optimizer(options: MethodOptions) -> None:
    supported = METHODS[options.method].optimizers
    if options.optimizer not in supported:
        raise ValueError(
            f"--method {options.method} does not work with --optimizer {options.optimizer}; use "
            f"--optimizer {' or '.join(supported)}."
        )
    if options.momentum is not None and options.optimizer != "sgd":
        raise ValueError(
            f"--momentum {options.momentum} is not used by --optimizer {options.optimizer}; leave "
            "it out, or use --optimizer sgd."
        )


def _check_timing(options: MethodOptions) -> None:
    every = options.interval
    for name, value in (("fragments", options.fragments), ("delay", options.delay)):
        if value is not None and value > every:
            raise ValueError(f"--{name} {value} must be at most --every, which is {every}.")
    if options.mixing is not None and options.delay == every:
        raise ValueError(f"--delay {every} must be below --every {every} if --mixing is given.")


def run_name(options: MethodOptions) -> str:
    """The name of the run's folder, such as ``int8-256-ef``, ``exact`` or ``local-10-int4-ef``."""
    if options.method == "sync":
        return "-".join(_codec_words(options)) or "exact"
    words: list[str] = [options.method]
    if "every" in METHODS[options.method].settings:
        words.append(str(options.interval))
    if options.method == "dgc":
        words.append(str(options.fraction))
    return "-".join(words if options.method == "sparse" else words + _codec_words(options))


def _codec_words(options: MethodOptions) -> list[str]:
    """Returns the codec's name, its main setting if any, and ``ef`` for error feedback."""
    name = options.codec_in_use
    if name == "none":
        return []
    number = {
        "power_sgd": options.codec_rank,
        "qsgd": options.levels,
        "int8": options.block or 256,
        **dict.fromkeys(SPARSE, options.fraction),
    }.get(name, options.block)
    words = [name] if number is None else [name, str(number)]
    return [*words, "ef"] if options.feeds_back else words


def exact[T: MethodOptions](options: T) -> T:
    """The same options, but synchronous and without compression: the baseline of ``--compare``."""
    if options.method == "sync":  # its checkpoints record the settings of the compared codec
        return dataclasses.replace(options, codec="none")
    defaults = defaults_of(MethodOptions)
    unused = (*SETTINGS, "block", "fraction", "levels", "codec_rank", "error_feedback")
    return dataclasses.replace(
        options, method="sync", codec="none", **{name: defaults[name] for name in unused}
    )


def method_identity(options: MethodOptions) -> dict[str, Any]:
    """The options of the method that must be equal in a checkpoint from which a run resumes."""
    names = [field.name for field in dataclasses.fields(MethodOptions) if field.name != "residual"]
    values = {name: getattr(options, name) for name in names}
    return values | {
        "codec": options.codec_in_use,
        "schedule": dataclasses.asdict(options.schedule),
    }
