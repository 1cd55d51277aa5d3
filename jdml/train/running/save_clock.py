"""Schedules checkpoints by wall-clock time instead of by step count.

All processes must save after the same step, so they follow the clock of process 0. Sharing it can
cost an all-gather, so it is checked only every 10 to 100 steps.
"""

import contextlib
import math
from collections.abc import Callable, Iterator
from time import monotonic

from jdml.runtime.messages import all_gather

FIRST_SECONDS, MAX_SECONDS = 60.0, 600.0
"""The first and the longest interval between checkpoints; it doubles after each checkpoint."""

MAX_OVERHEAD = 0.02
"""The interval grows further if saving would block training for more than this fraction of it."""

_MIN_CHECK_STEPS, _MAX_CHECK_STEPS = 10, 100
"""Bounds on the steps between two readings of the clock, each of which is an all-gather."""

FIRST_SAVE_MESSAGE = (
    "saving a checkpoint every 1 to 10 minutes; pass save_every= for a number of steps"
)
"""Logged at the first time-based checkpoint, so a short run does not show it."""


class SaveClock:
    """The timer for the next checkpoint. All processes must make the same calls.

    Attributes:
      received_fraction: Process 0's :meth:`elapsed_fraction`, if another message has just brought
        it to all processes. The next check then needs no all-gather.
    """

    def __init__(self) -> None:
        self.num_due = 0  # the checkpoints that the clock has asked for
        self._interval = FIRST_SECONDS
        self._start(self._interval)

    def _start(self, seconds: float) -> None:
        self._start_time, self._seconds = monotonic(), seconds
        self._steps, self._next_check = 0, _MIN_CHECK_STEPS
        self.received_fraction: float | None = None

    def elapsed_fraction(self) -> float:
        """Returns how much of the current interval has passed, by this process's clock."""
        return (monotonic() - self._start_time) / self._seconds

    def is_due_after(self, num_steps: int, may_sync: Callable[[], bool] = lambda: True) -> bool:
        """Counts ``num_steps`` more steps, and returns whether a checkpoint is due.

        Checking the clock synchronizes the processes, so it is done only if ``may_sync()`` is true.
        """
        self._steps += num_steps
        checks_clock = self._steps >= self._next_check and may_sync()
        elapsed_fraction, self.received_fraction = self.received_fraction, None
        if not checks_clock:
            return False
        if elapsed_fraction is None:
            elapsed_fraction = all_gather(self.elapsed_fraction(), "a look at the clock")[0]
        if elapsed_fraction >= 1:
            self.num_due += 1
            self._interval = min(2 * self._interval, MAX_SECONDS)
            self._start(self._interval)
            return True
        steps_left = min(
            self._steps * (1 / elapsed_fraction - 1) if elapsed_fraction else math.inf,
            _MAX_CHECK_STEPS,
        )
        self._next_check = self._steps + _MIN_CHECK_STEPS * max(
            round(steps_left / _MIN_CHECK_STEPS), 1
        )
        return False

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Times a save and restarts the interval, also if the clock has not asked for the save."""
        start = monotonic()
        yield
        self._start(max(self._interval, (monotonic() - start) / MAX_OVERHEAD))
