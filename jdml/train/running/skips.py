"""Ends a run that skips so many steps that it does not train.

A loss scale skips the steps whose gradients overflow, and falls until they no longer do. No scale
helps if the loss itself overflows in float16, so such steps are tolerated only if they are rare.
``skip_not_finite`` tolerates all of them, up to ``MAX_SKIPPED`` in a row.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from jdml.runtime.warn import warn_once_per_job
from jdml.train.step.make import TrainStep

MAX_SKIPPED = 100
"""A run fails when it has skipped so many steps in a row."""

MAX_OVERFLOWS = 3
"""Under a loss scale, it also fails when so many of its last ``MAX_SKIPPED`` losses overflow."""

_MANY_SKIPPED = 30
"""After so many skipped steps, a loss scale has fallen from its largest value to its least."""

FLOAT16_ADVICE = (
    "The likely cause is float16, which overflows above 65,504; compute in bfloat16 or float32."
)
_SKIP_ADVICE = "Check the data, and the loss and its derivative, for a NaN or an infinity."

METRICS = ("loss", "skipped", "branch.finite", "loss_scale")
"""The metrics of a step that :class:`SkipCounter` reads."""

_Row = Mapping[str, Any]


class SkipCounter:
    """Counts a run's skipped steps, from rows with ``step`` and :data:`METRICS`.

    Args:
      name: The prefix of messages.
      step: The run's step.
      earlier: The rows so far, so that a resumed run fails where an uninterrupted one does.
    """

    def __init__(self, name: str, step: TrainStep, earlier: Iterable[_Row] = ()) -> None:
        self._name, self._skips_not_finite = name, step.program.config.skip_not_finite
        self._last: _Row = {}
        self._consecutive_skips = 0
        self._overflows: list[int] = []  # the recent steps whose loss has overflowed
        self._has_warned = False
        for row in earlier:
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
        """Notes a step; returns why the run cannot go on after it, or None."""
        self._count(row)
        step, loss = row["step"], row["loss"]
        fault = f"{self._name}: the loss of step {step} is {loss}"
        if not self._consecutive_skips:
            return None if math.isfinite(loss) else fault
        if self._consecutive_skips >= MAX_SKIPPED:
            return f"{self._name}: up to step {step}, {self._consecutive_skips} steps in a row {self._describe_skips()}"
        if self._has_overflowed(row):
            if len(self._overflows) >= MAX_OVERFLOWS:
                earlier = " and ".join(map(str, self._overflows[-MAX_OVERFLOWS:-1]))
                return f"{fault}, and those of the skipped steps {earlier} were not finite either"
            if not self._has_warned:
                self._has_warned = True
                warn_once_per_job(f"{fault}, so the step is skipped. {self.advice}")
        elif self._consecutive_skips == _MANY_SKIPPED and "branch.finite" in row:
            warn_once_per_job(
                f"{self._name}: {_MANY_SKIPPED} steps in a row {self._describe_skips()}. {self.advice}"
            )
        return None

    def nothing_trained(self, caller: str, number: int) -> str | None:
        """An error message if all ``number`` steps of the run were skipped; otherwise None."""
        if not 0 < number <= self._consecutive_skips:
            return None
        fault = f"{caller}: nothing was trained: all {number} steps {self._describe_skips()}"
        may_settle = math.isfinite(self._last["loss"]) and self._last.get("loss_scale", 0) > 1
        return f"{fault} (a longer run may find a scale that fits)" if may_settle else fault

    def _count(self, row: _Row) -> None:
        self._last = row
        is_skipped = self._skips_not_finite and row.get("skipped") == 1  # or it is a user's metric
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
        """Whether the loss scale skipped a non-finite loss, without ``skip_not_finite``."""
        is_unasked = row.get("branch.finite") == 0 and not self._skips_not_finite
        return is_unasked and not math.isfinite(row["loss"])
