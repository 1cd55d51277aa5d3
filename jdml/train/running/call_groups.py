"""Tunes how many calls of a short training step are dispatched together as one group.

In a multi-process CPU job, host work does not overlap with the step, and each step waits for a
network round trip that checks that all processes have matching batches. Grouping amortizes this:
the loop reads and places several batches after one check, dispatches all calls without waiting, and
then logs their metrics. Every call runs the same compiled program, so results are bitwise
independent of the group size. An on-device loop was not faster.

Accelerators and a single CPU device need no groups: they run one call while the host prepares the
next.
"""

from typing import NamedTuple

from jdml.runtime.messages import all_gather

GROUP_SECONDS = 0.25
"""The target duration of a group. Signals and non-finite losses are noticed only between groups."""

READING_SECONDS = 0.025
"""The time budget for reading a group's batches. A prefetching loader has only a few ready."""

MAX_CALLS = 32
"""Larger groups gain nothing, and JAX keeps no more calls in flight on a CPU."""

MIN_TUNING_INTERVAL, MAX_TUNING_INTERVAL = 8, 256
"""Bounds on the steps between retunings. Each costs an all-gather, so the interval doubles."""


class TimingTotals(NamedTuple):
    """Running totals: steps taken, seconds spent in them, and seconds spent reading batches."""

    steps: int
    seconds: float
    reading: float


class GroupSizeTuner:
    """The group size, tuned from recent step times. All processes must make the same calls.

    Attributes:
      calls: The maximum number of calls in a group; the same in all processes.
      proposal: The size that suits this process. ``calls`` is the smallest that was shared.
    """

    def __init__(self, steps_per_call: int) -> None:
        self.calls = self.proposal = 1
        self._per_call, self._interval = steps_per_call, MIN_TUNING_INTERVAL
        self._last: TimingTotals | None = None
        self._reading = 0.0

    def update(self, now: TimingTotals) -> None:
        """Retunes the group size if that is due, which takes an all-gather."""
        if self.propose(now):
            self.calls = min(all_gather(self.proposal, "the time of its steps"))

    def propose(self, now: TimingTotals) -> bool:
        """Renews ``proposal`` if that is due, and returns whether it was. Sends nothing.

        The first call only starts the measurement.
        """
        last = self._last = self._last or now
        if now.steps - last.steps < self._interval:
            return False
        self._last, self._interval = now, min(2 * self._interval, MAX_TUNING_INTERVAL)
        calls = (now.steps - last.steps) / self._per_call
        seconds = (now.seconds - last.seconds) / calls
        # A prefetching loader looks fast in small groups, so this estimate decays slowly.
        self._reading = max((now.reading - last.reading) / calls, 0.75 * self._reading)
        budget_per_call = max(
            seconds / GROUP_SECONDS, self._reading / READING_SECONDS, 1 / MAX_CALLS
        )
        self.proposal = max(int(1 / budget_per_call), 1)
        return True
