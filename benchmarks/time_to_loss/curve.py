"""Validation losses against steps, seconds and bytes, recorded alike by all contenders."""

import itertools
import math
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
    """Counts the seconds and bytes between a run's validations, from the first one on."""

    def __init__(self, goal: float) -> None:
        self.goal = goal
        self.curve: list[Point] = []

    def validate(self, step: int, loss: Callable[[], float]) -> None:
        """Adds a point with the result of ``loss``; the caller has waited for all its steps."""
        seconds, sent = 0.0, 0
        if self.curve:
            seconds, sent = time.perf_counter() - self._since, sent_bytes() - self._sent_before
        self.curve.append(Point(step, seconds, sent, loss()))
        self._sent_before, self._since = sent_bytes() - sent, time.perf_counter() - seconds

    @property
    def is_done(self) -> bool:
        """Whether the run has reached the goal, and has timed some steps."""
        return len(self.curve) > 1 and self.curve[-1].loss <= self.goal


def of_slowest(curves: Sequence[Curve]) -> Curve:
    """The first worker's curve, with the slowest worker's seconds between any two validations.

    A validation makes the workers wait for each other, which would otherwise hide a delay.
    """
    times = [[0.0, *(point.seconds for point in curve)] for curve in curves]
    spans = [[end - begin for begin, end in itertools.pairwise(own)] for own in times]
    totals = itertools.accumulate(map(max, zip(*spans, strict=True)))
    return [x._replace(seconds=total) for x, total in zip(curves[0], totals, strict=True)]


def with_first_steps(curve: Curve) -> Curve:
    """Adds the steps before the first validation, at the mean cost of the later ones.

    Their own time would include the start of a run, in which jdml prepares its program.
    """
    first, last = curve[0], curve[-1]
    share = first.step / (last.step - first.step) if len(curve) > 1 else math.nan
    seconds, sent = share * last.seconds, share * last.sent
    return [x._replace(seconds=x.seconds + seconds, sent=x.sent + sent) for x in curve]


def at_goal(curve: Curve, goal: float) -> Point | None:
    """Where the curve first reaches a loss, interpolated; None if it does not."""
    *costs, losses = zip(*curve, strict=True)
    found = [steps_to(goal, list(zip(cost, losses, strict=True))) for cost in costs]
    return None if None in found else Point(*found, goal)
