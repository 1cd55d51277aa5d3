"""Chooses how many calls of a short step run as one group.

Between CPU processes, the host's work for a step takes turns with the step itself, and a vote on
its batch waits for the network. For a group, the loop reads and places all batches after one vote,
dispatches all calls without waiting, and then logs their rows. The calls are those of the same
compiled program, so the size of a group changes no bit. A loop on the device was not faster.

Accelerators, and a single CPU device, compute one call while the host prepares the next instead.
"""

from typing import NamedTuple

from jdml.runtime.messages import all_gather

GROUP_SECONDS = 0.25
"""The time of a group. A signal or a loss that is not finite is noticed only after one."""

READING_SECONDS = 0.025
"""The time for reading its batches. A loader that prefetches a few can keep up only with a few."""

MAX_CALLS = 32
"""Larger groups gain nothing, and JAX keeps no more calls in flight on a CPU."""

MIN_TUNING_INTERVAL, MAX_TUNING_INTERVAL = 8, 256
"""The steps between two choices, each of which is an all-gather, double between these bounds."""


class TimingTotals(NamedTuple):
    """A run's steps so far, their seconds, and the part of these spent on reading batches."""

    steps: int
    seconds: float
    reading: float


class GroupSizeTuner:
    """Follows the time of the recent steps. Every process makes the same calls.

    Attributes:
      calls: The most calls in a group; the same in all processes.
    """

    def __init__(self, steps_per_call: int) -> None:
        self.calls = 1
        self._per_call, self._interval = steps_per_call, MIN_TUNING_INTERVAL
        self._last: TimingTotals | None = None
        self._reading = 0.0

    def update(self, now: TimingTotals) -> None:
        """Chooses again if that is due. The first totals only start the measurement."""
        last = self._last = self._last or now
        if now.steps - last.steps < self._interval:
            return
        self._last, self._interval = now, min(2 * self._interval, MAX_TUNING_INTERVAL)
        calls = (now.steps - last.steps) / self._per_call
        seconds = (now.seconds - last.seconds) / calls
        # A loader that prefetches seems quick in small groups, so a slow reading fades slowly.
        self._reading = max((now.reading - last.reading) / calls, 0.75 * self._reading)
        share = max(seconds / GROUP_SECONDS, self._reading / READING_SECONDS, 1 / MAX_CALLS)
        self.calls = min(all_gather(max(int(1 / share), 1), "the time of its steps"))
