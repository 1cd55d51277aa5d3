"""Measures the time that a run spends on data loading, compiling, evaluating and saving.

At the end of the run, the training loop prints the breakdown if any of these overheads is large.
"""

import contextlib
from collections.abc import Callable, Iterator
from time import perf_counter
from typing import Literal, get_args

from jdml.runtime.messages import all_gather

Activity = Literal["waiting for batches", "compiling", "evaluating", "saving"]

LARGE_SHARE = 0.2
"""The breakdown is shown if one activity takes at least this fraction of the total time."""

MIN_SECONDS, MIN_STEPS = 10.0, 20
"""A shorter run shows no breakdown, because startup costs dominate it."""


class TimeBreakdown:
    """The seconds that this process has spent on each activity.

    ``compiling`` is the compile time that had already elapsed before the training loop started.
    """

    def __init__(self, compiling: float = 0.0) -> None:
        self.seconds: dict[Activity, float] = dict.fromkeys(get_args(Activity), 0.0)
        self.seconds["compiling"] = compiling
        self._start_time = perf_counter() - compiling
        self._slowest_reader = 0

    @contextlib.contextmanager
    def measure(
        self, activity: Activity, only_if: Callable[[], bool] = lambda: True
    ) -> Iterator[None]:
        """Adds the block's duration to ``activity``, if ``only_if()`` is true when it ends."""
        start = perf_counter()
        yield
        if only_if():
            self.seconds[activity] += perf_counter() - start

    def gather_longest_wait(self) -> None:
        """Adopts the longest data wait of any process, which delays all. All must call this."""
        waits = all_gather(self.seconds["waiting for batches"], "the end of a run")
        self.seconds["waiting for batches"] = longest = max(waits)
        self._slowest_reader = waits.index(longest) if longest > 2 * waits[0] else 0

    def format_summary(self, num_steps: int) -> str | None:
        """Returns the breakdown for a run of ``num_steps``, or None if it is not worth showing."""
        total = perf_counter() - self._start_time
        is_tiny = total < MIN_SECONDS or num_steps < MIN_STEPS
        if is_tiny or max(self.seconds.values()) < LARGE_SHARE * total:
            return None
        percents = {name: round(100 * seconds / total) for name, seconds in self.seconds.items()}
        reader = self._slowest_reader
        suffixes = {"waiting for batches": f" in process {reader}"} if reader else {}
        shares = (f"{x}% {name}{suffixes.get(name, '')}" for name, x in percents.items() if x)
        return f"of {total:.0f} s, the run spent {', '.join(shares)}"
