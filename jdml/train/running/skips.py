"""Detects runs that skip so many steps that they no longer train.

Dynamic loss scaling skips a step whose gradients overflow, and lowers the scale until they stop
overflowing. Such a step has the metric ``branch.finite == 0``. No scale helps if the loss itself
overflows in float16, so that is tolerated only if it is rare. With ``skip_not_finite``, any
non-finite step is tolerated, up to ``MAX_SKIPPED`` consecutive ones.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NumericalWarning
from jdml.step.call.nans import FLOAT16_ADVICE
from jdml.train.step.make import TrainStep

MAX_SKIPPED = 100
"""A run fails after this many consecutive skipped steps."""

MAX_OVERFLOWS = 3
"""With loss scaling, a run also fails if this many of its last ``MAX_SKIPPED`` losses overflow."""

_MANY_SKIPPED = 30
"""After this many skipped steps, a loss scale has fallen from its maximum to its minimum."""

_SKIP_ADVICE = "Check the data, and the loss and its derivative, for a NaN or an infinity."

METRICS = ("loss", "skipped", "branch.finite", "loss_scale")
"""The metrics of a step that :class:`SkipCounter` reads."""

_Row = Mapping[str, Any]


class SkipCounter:
    """A counter of skipped steps, fed with log records that have ``step`` and :data:`METRICS`.

    Args:
      name: The prefix of messages.
      step: The run's step function.
      earlier: The records so far, so that resuming does not change the step at which a run fails.
    """

    def __init__(self, name: str, step: TrainStep, earlier: Sequence[_Row] = ()) -> None:
        self._name, self._skips_not_finite = name, step.config.skip_not_finite
        self._last: _Row = {}
        self._consecutive_skips = 0
        self._overflows: list[int] = []  # the recent steps whose loss has overflowed
        self._has_warned = False
        recent = []
        for row in itertools.islice(reversed(earlier), MAX_SKIPPED):  # no limit looks further back
            recent.append({name: row[name] for name in ("step", *METRICS) if name in row})
        for row in reversed(recent):
            self._count(row)

    @property
    def advice(self) -> str:
        """Advice on the last step's failure; empty if neither float16 nor a skip caused it."""
        if "branch.finite" in self._last and (
            self._consecutive_skips or not math.isfinite(self._last["loss"])
        ):
            return f"{FLOAT16_ADVICE} If that fails too, check the data and the learning rate."
        return _SKIP_ADVICE if self._consecutive_skips else ""

    def add(self, row: _Row) -> str | None:
        """Counts a step. Returns an error message if the run must stop, and otherwise None."""
        self._count(row)
        step, loss = row["step"], row["loss"]
        message = f"{self._name}: the loss of step {step} is {loss}"
        if not self._consecutive_skips:
            return None if math.isfinite(loss) else message
        if self._consecutive_skips >= MAX_SKIPPED:
            return (
                f"{self._name}: up to step {step}, {self._consecutive_skips} steps in a row "
                f"{self._describe_skips()}"
            )
        if self._has_overflowed(row):
            if len(self._overflows) >= MAX_OVERFLOWS:
                earlier = " and ".join(map(str, self._overflows[-MAX_OVERFLOWS:-1]))
                return f"{message}, and those of the skipped steps {earlier} were not finite either"
            if not self._has_warned:
                self._has_warned = True
                warn_once_per_job(
                    f"{message}, so the step is skipped. {self.advice}", NumericalWarning
                )
        elif self._consecutive_skips == _MANY_SKIPPED and "branch.finite" in row:
            warn_once_per_job(
                f"{self._name}: {_MANY_SKIPPED} steps in a row {self._describe_skips()}. "
                f"{self.advice}",
                NumericalWarning,
            )
        return None

    def nothing_trained(self, caller: str, number: int) -> str | None:
        """Returns an error message if all ``number`` steps of the run were skipped, else None."""
        if not 0 < number <= self._consecutive_skips:
            return None
        message = f"{caller}: nothing was trained: all {number} steps {self._describe_skips()}"
        may_settle = math.isfinite(self._last["loss"]) and self._last.get("loss_scale", 0) > 1
        return f"{message} (a longer run may find a scale that fits)" if may_settle else message

    def _count(self, row: _Row) -> None:
        self._last = row
        # Without skip_not_finite, a metric named "skipped" is user-defined.
        is_skipped = self._skips_not_finite and row.get("skipped") == 1
        is_skipped |= row.get("branch.finite") == 0
        self._consecutive_skips = self._consecutive_skips + 1 if is_skipped else 0
        if self._has_overflowed(row):
            recent = [x for x in self._overflows if x > row["step"] - MAX_SKIPPED]
            self._overflows = [*recent, row["step"]]

    def _describe_skips(self) -> str:
        if not math.isfinite(self._last["loss"]):
            return "were skipped, because the loss is not finite"
        scale = self._last.get("loss_scale")
        falling = f" while the loss scale fell to {scale:g}" if scale else ""
        return f"were skipped{falling}, because the gradients are not finite"

    def _has_overflowed(self, row: _Row) -> bool:
        """Returns whether loss scaling skipped a non-finite loss, without ``skip_not_finite``."""
        skipped_by_scaling = row.get("branch.finite") == 0 and not self._skips_not_finite
        return skipped_by_scaling and not math.isfinite(row["loss"])
