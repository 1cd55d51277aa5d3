"""Validation losses against steps, seconds and bytes, recorded alike by all contenders."""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from benchmarks.harness.namespaces import sent_bytes
from benchmarks.harness.task import steps_to


class Point(NamedTuple):
    """A validation, and what the training until then has cost."""

    step: float
    seconds: float
    sent: float
    """Bytes on the worker's network interface."""
    loss: float


Curve = Sequence[Point]


class Recorder:
    """Counts seconds and bytes from the end of the first step on, except during validations."""

    def __init__(self) -> None:
        self.curve: list[Point] = []

    def after_step(self, step: int) -> None:
        """Starts the clock, if this was the first step."""
        if step == 1:
            self._since, self._sent_before = time.perf_counter(), sent_bytes()

    def validate(self, step: int, loss: Callable[[], float]) -> None:
        """Adds a point with the result of ``loss``."""
        seconds, sent = time.perf_counter() - self._since, sent_bytes() - self._sent_before
        self.curve.append(Point(step, seconds, sent, loss()))
        self._since, self._sent_before = time.perf_counter() - seconds, sent_bytes() - sent

    def has_reached(self, goal: float) -> bool:
        """Whether the last validation has."""
        return bool(self.curve) and self.curve[-1].loss <= goal


def at_goal(curve: Curve, goal: float) -> Point | None:
    """Where the curve first reaches a loss, interpolated; None if it does not."""
    *costs, losses = zip(*curve, strict=True)
    found = [steps_to(goal, list(zip(cost, losses, strict=True))) for cost in costs]
    return None if None in found else Point(*found, goal)
