"""Measures where a run's time goes besides its steps."""

import contextlib
from collections.abc import Callable, Iterator
from time import perf_counter
from typing import Literal, get_args

from jdml.runtime.messages import all_gather

Activity = Literal["waiting for batches", "compiling", "evaluating", "saving"]

LARGE_SHARE = 0.2
"""The shares are shown if one of them is at least this."""

MIN_SECONDS, MIN_STEPS = 10.0, 20
"""Those of a shorter run are not, because its start outweighs all else."""


class TimeBreakdown:
    """The seconds of each activity in this process; ``compiling`` has passed before the loop."""

    def __init__(self, compiling: float = 0.0) -> None:
        self.seconds: dict[Activity, float] = dict.fromkeys(get_args(Activity), 0.0)
        self.seconds["compiling"] = compiling
        self._start_time = perf_counter() - compiling
        self._slowest_reader = 0

    @contextlib.contextmanager
    def measure(
        self, activity: Activity, only_if: Callable[[], bool] = lambda: True
    ) -> Iterator[None]:
        """Counts the time of the block; ``only_if`` is asked at its end."""
        began = perf_counter()
        yield
        if only_if():
            self.seconds[activity] += perf_counter() - began

    def gather_longest_wait(self) -> None:
        """Takes the slowest process's wait for batches, which holds up all; each must call it."""
        waits = all_gather(self.seconds["waiting for batches"], "the end of a run")
        self.seconds["waiting for batches"] = longest = max(waits)
        self._slowest_reader = waits.index(longest) if longest > 2 * waits[0] else 0

    def format_summary(self, num_steps: int) -> str | None:
        """The shares of a run that has taken so many steps, if they are worth showing."""
        total = perf_counter() - self._start_time
        is_tiny = total < MIN_SECONDS or num_steps < MIN_STEPS
        if is_tiny or max(self.seconds.values()) < LARGE_SHARE * total:
            return None
        percents = {name: round(100 * seconds / total) for name, seconds in self.seconds.items()}
        reader = self._slowest_reader
        places = {"waiting for batches": f" in process {reader}"} if reader else {}
        shares = (f"{x}% {name}{places.get(name, '')}" for name, x in percents.items() if x)
        return f"of {total:.0f} s, the run spent {', '.join(shares)}"
