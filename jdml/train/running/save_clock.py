"""Schedules a run's checkpoints by the clock, in place of a number of steps."""

import contextlib
import math
from collections.abc import Callable, Iterator
from time import monotonic

from jdml.runtime.messages import all_gather

FIRST_SECONDS, MAX_SECONDS = 60.0, 600.0
"""The first and the longest interval between checkpoints; it doubles after each checkpoint."""

MAX_OVERHEAD = 0.02
"""Checkpoints become still rarer if they would stop training for more than this share."""

_MIN_CHECK_STEPS, _MAX_CHECK_STEPS = 10, 100
"""Bounds on the steps between two readings of the clock, each of which is an all-gather."""

FIRST_SAVE_MESSAGE = (
    "saving a checkpoint every 1 to 10 minutes; pass save_every= for a number of steps"
)
"""Printed at the first such checkpoint, so a short run does not show it."""


class SaveClock:
    """Follows the clock of process 0. Every process makes the same calls."""

    def __init__(self) -> None:
        self.num_due = 0  # the checkpoints that the clock has asked for
        self._interval = FIRST_SECONDS
        self._start(self._interval)

    def _start(self, seconds: float) -> None:
        self._start_time, self._seconds = monotonic(), seconds
        self._steps, self._next_check = 0, _MIN_CHECK_STEPS

    def is_due_after(self, num_steps: int, may_sync: Callable[[], bool] = lambda: True) -> bool:
        """Counts ``num_steps`` more steps, and returns whether a checkpoint is due.

        The processes wait for each other to read the clock, so they do it only if ``may_meet()``.
        """
        self._steps += num_steps
        if self._steps < self._next_check or not may_sync():
            return False
        passed = all_gather(
            (monotonic() - self._start_time) / self._seconds, "a look at the clock"
        )[0]
        if passed >= 1:
            self.num_due += 1
            self._interval = min(2 * self._interval, MAX_SECONDS)
            self._start(self._interval)
            return True
        left = min(self._steps * (1 / passed - 1) if passed else math.inf, _MAX_CHECK_STEPS)
        self._next_check = self._steps + _MIN_CHECK_STEPS * max(round(left / _MIN_CHECK_STEPS), 1)
        return False

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Times a save and restarts the interval, also if the clock has not asked for the save."""
        began = monotonic()
        yield
        self._start(max(self._interval, (monotonic() - began) / MAX_OVERHEAD))
