"""The options of a training run, grouped into dataclasses, and the type of its step hook.

:func:`jdml.train.run` documents the user-facing options. The classes here document only the
additional fields that are set internally.
"""

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, Literal, NamedTuple, TypedDict, get_args

import jax
from rich.console import Console

from jdml._checks import check_choice, check_int
from jdml._typing import PyTree
from jdml.runtime.console import default_console, print_message
from jdml.train.monitor.metrics_log import Row
from jdml.train.monitor.trackers import Tracker
from jdml.train.running.loaders import IfResharded
from jdml.train.running.recovery import IfNotFinite
from jdml.train.saving.best_step import BestMode
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.saving.retention import read_newest
from jdml.train.state import TrainState


class HookResult(NamedTuple):
    """The result of a :data:`StepHook`. Except for ``row``, it must be equal in all processes.

    Attributes:
      state: The state, with the shapes and shardings that it had before.
      step: The number of steps taken so far, equal to ``state.step``. It may jump, in
        multiples of the steps per call. The run is finished when it reaches ``num_steps``.
      row: Additional entries for the last step's log record.
      bytes_sent: Bytes that were sent outside the compiled step since the last call.
      stop: Whether the run is saved and ends unfinished. With ``best`` it is evaluated once more,
        and returns its best model.
    """

    state: TrainState
    step: int
    row: Mapping[str, Any] = MappingProxyType({})
    bytes_sent: int = 0
    stop: bool = False


StepHook = Callable[
    [TrainState, int, Mapping[str, Any] | None, Callable[[], int]], HookResult | None
]
"""A function ``(state, step, metrics, stopping)`` that every process calls after each step call.

``metrics`` are the step's outputs, which the devices may still be computing. They are None before
the first batch is read and after a rollback to a checkpoint. In those two cases only ``state`` and
``step`` of the result are used, and at least one call must remain after ``step``. A hook that
changes nothing may return None.

``stopping()`` returns the number of a received stop signal, or 0. A hook that blocks should poll it
and return after a signal. All processes must call it equally often.
"""


Resume = Literal["auto", "never", "must"]
IfFinished = Literal["compare", "return"]
MidRoundPolicy = Literal["take", "log", "wait"]
"""The handling of a save or evaluation that is due between two exchanges, as in local SGD.

``"take"`` runs it immediately, ``"log"`` also logs its cost, and ``"wait"`` postpones it until the
next exchange, which ends the *round*.
"""


@dataclasses.dataclass
class EpochCounter:
    """Converts the steps of a run to its epochs.

    Attributes:
      steps_per_epoch: The current length of an epoch.
      is_given: Whether the user specified that length, rather than the data source.
      ends_run: Whether the run's length is a number of epochs.
      offset: ``DataProgress.epoch_offset``, which the run sets when it resumes.
    """

    steps_per_epoch: int
    is_given: bool
    ends_run: bool
    offset: int = 0

    def epoch_at(self, step: int) -> float:
        """Returns the fractional number of epochs completed after ``step``."""
        return round((step + self.offset) / self.steps_per_epoch, 6)

    def last_step(self, num_steps: int) -> int:
        """Returns the run's final step: ``num_steps``, less ``offset`` if the run counts epochs."""
        return num_steps - self.offset if self.ends_run else num_steps


@dataclasses.dataclass(frozen=True, kw_only=True)
class SaveSettings:
    """The options for saving checkpoints and resuming from them.

    Attributes:
      by_clock: Whether :class:`jdml.train.running.save_clock.SaveClock` asks for checkpoints.
      in_round: The policy for a checkpoint that is due inside a round.
      epochs: The epoch counter, if the run has one. Resuming updates its offset.
      on_start: Called by every process when the folder is locked and its checkpoint and the
        data's position are accepted, before the run writes anything else. Under ``jdml.islands``,
        the job has been joined by then. A finished run calls it too.
      on_save: Called by every process when the loop has started to write a checkpoint.
      find_changes: Names the parts of the caller's objective that differ from a record's.
      count_model_reads: Returns how often the user's code has read the caller's weights.
    """

    every: int = 100
    by_clock: bool = False
    in_round: MidRoundPolicy = "take"
    keep: int | None = None
    keep_every: int | None = None
    restart_data: bool | None = None
    skip_batches: int = 0
    epochs: EpochCounter | None = None
    resume: Resume = "auto"
    residual: ResidualPolicy = "mean"
    config: Any = None
    defaults_of: Any = None
    may_change: Collection[str] = ()
    if_not_finite: IfNotFinite = "stop"
    if_resharded: IfResharded = "refuse"
    if_finished: IfFinished = "compare"
    find_changes: Callable[[Mapping[str, Any]], list[str]] = lambda record: []
    count_model_reads: Callable[[], int] = lambda: 0
    on_start: Callable[[], None] | None = None
    on_save: Callable[[], None] | None = None

    def __post_init__(self) -> None:
        check_choice("fit", "if_not_finite", self.if_not_finite, get_args(IfNotFinite))
        check_choice("run", "if_resharded", self.if_resharded, get_args(IfResharded))
        check_choice("fit", "if_finished", self.if_finished, get_args(IfFinished))
        check_choice("fit", "restart_data", self.restart_data, (None, True, False))
        check_int("fit", "skip_batches", self.skip_batches, 0)
        if self.keep_every is not None:
            check_int("fit", "keep_every", self.keep_every, 0, hint="it counts steps")

    def reject_data_seeking(self, reason: str) -> None:
        """Raises ``ValueError`` if the user has asked to restart the data, or to skip batches."""
        for name in ("restart_data", "skip_batches"):
            if getattr(self, name):
                raise ValueError(f"fit: leave out {name}=; {reason}.")


@dataclasses.dataclass(frozen=True)
class EvalSettings:
    """The options for evaluation and early stopping. ``function`` is the user's ``evaluate``.

    Attributes:
      patience: The run is finished after this many evaluations without a new best model.
      recheck: Evaluates the best model again on a resume, as the validation data may be new.
      saves_with_best: Whether each new best model gets a checkpoint, from which a run can resume.
      needs_checkpoint: Called after each evaluation; True requests a checkpoint. This implements
        ``saves_with_best``.
      in_round: The policy for an evaluation that is due inside a round.
      offset: An evaluation is due if the step plus this number is a multiple of ``every``.
    """

    function: Callable[..., dict[str, float]] | None = None
    every: int = 0
    best: str | None = None
    patience: int = 0
    best_mode: BestMode | None = None
    recheck: Callable[..., dict[str, float]] | None = None
    stop_when: Callable[[Sequence[Row]], bool] | None = None
    saves_with_best: bool = False
    needs_checkpoint: Callable[[], bool] = lambda: False
    in_round: MidRoundPolicy = "take"
    offset: int = 0

    def __post_init__(self) -> None:
        check_choice("run", "best_mode", self.best_mode, (None, *get_args(BestMode)))
        if self.best is None and self.best_mode == "max":
            raise ValueError("run: best_mode needs best, the name of a metric of evaluate.")
        if self.stop_when is not None and self.function is None:
            raise ValueError("run: stop_when needs evaluate, after which it is asked.")
        if self.best is not None and self.function is None:
            raise ValueError(f"run: best={self.best!r} needs evaluate, which computes this metric.")


@dataclasses.dataclass(frozen=True, kw_only=True)
class MonitorSettings:
    """The options for progress output, logging and profiling.

    ``of_step`` maps a step number to extra entries for that step's log record.
    """

    name: str = "training"
    console: Console = dataclasses.field(default_factory=default_console)
    trackers: Sequence[Tracker] = ()
    profile: int = 0
    tokens_per_step: int = 0
    peak_tokens_per_second: float | None = None
    counted_axes: Sequence[str] = ()
    of_step: Callable[[int], Mapping[str, float]] | None = None

    def log(self, message: str) -> None:
        """Prints a message, prefixed with the run's name."""
        print_message(self.console, message, self.name)


class RunKeywords(TypedDict, total=False):
    """The keywords that ``jdml.train.run`` and ``jdml.islands.run`` share."""

    key: jax.Array | int
    model_state: PyTree
    evaluate: Callable[..., dict[str, float]] | None
    eval_every: int
    save_every: int
    keep: int
    best: str | None
    best_mode: BestMode | None
    config: Any
    defaults_of: Any
    may_change: Collection[str]
    resume: Resume
    residual: ResidualPolicy
    if_not_finite: IfNotFinite
    if_resharded: IfResharded
    if_finished: IfFinished
    trackers: Sequence[Tracker]
    profile: int
    tokens_per_step: int
    peak_tokens_per_second: float | None
    name: str
    console: Console | None
    between: StepHook | None
    donate: bool
    counted_axes: Sequence[str]
    stop_when: Callable[[Sequence[Row]], bool] | None
    of_step: Callable[[int], Mapping[str, float]] | None
    on_start: Callable[[], None] | None
    keep_every: int | None
    restart_data: bool | None
    skip_batches: int


def find_num_kept(checkpoints: Path) -> int:
    """Returns the ``keep=`` that a run's checkpoints remember, or its default for a new run."""
    return int(read_newest(checkpoints).get("keep", 2))


def group_options(caller: str, options: RunKeywords) -> dict[str, Any]:
    """Groups flat options into the keyword arguments of ``run_with_settings``.

    Options that belong to none of the three settings classes are passed through.
    """
    if unknown := sorted(options.keys() - RunKeywords.__annotations__.keys()):
        raise TypeError(f"{caller}() got an unexpected keyword argument {unknown[0]!r}")
    rest: dict[str, Any] = {**options, "console": options.get("console") or default_console()}

    def group(cls: Any, **keywords: str) -> Any:
        """Builds a settings class from ``rest``. ``keywords`` maps field names to option names."""
        names = {x.name: keywords.get(x.name, x.name) for x in dataclasses.fields(cls)}
        return cls(**{field: rest.pop(name) for field, name in names.items() if name in rest})

    groups = {
        "saving": group(SaveSettings, every="save_every"),
        "evaluation": group(EvalSettings, function="evaluate", every="eval_every"),
        "monitoring": group(MonitorSettings),
    }
    return groups | rest
