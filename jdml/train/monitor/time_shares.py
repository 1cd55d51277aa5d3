"""Measures where a run's time goes besides its steps."""

import contextlib
from collections.abc import Callable, Iterator
from time import perf_counter
from typing import Literal, get_args

Activity = Literal["waiting for batches", "compiling", "evaluating", "saving"]

LARGE_SHARE = 0.2
"""The shares are shown if one of them is at least this."""

LEAST_SECONDS, LEAST_STEPS = 10.0, 20
"""Those of a shorter run are not, because its start outweighs all else."""


class TimeShares:
    """The seconds of each activity in this process; ``compiling`` has passed before the loop."""

    def __init__(self, compiling: float = 0.0) -> None:
        self.seconds: dict[Activity, float] = dict.fromkeys(get_args(Activity), 0.0)
        self.seconds["compiling"] = compiling
        self._began = perf_counter() - compiling

    @contextlib.contextmanager
    def of(self, activity: Activity, only_if: Callable[[], bool] = lambda: True) -> Iterator[None]:
        """Counts the time of the block; ``only_if`` is asked at its end."""
        began = perf_counter()
        yield
        if only_if():
            self.seconds[activity] += perf_counter() - began

    def line(self, num_steps: int) -> str | None:
        """The shares of a run that has taken so many steps, if they are worth showing."""
        total = perf_counter() - self._began
        is_tiny = total < LEAST_SECONDS or num_steps < LEAST_STEPS
        if is_tiny or max(self.seconds.values()) < LARGE_SHARE * total:
            return None
        percents = {name: round(100 * seconds / total) for name, seconds in self.seconds.items()}
        shares = (f"{percent}% {name}" for name, percent in percents.items() if percent)
        return f"of {total:.0f} s, the run spent {', '.join(shares)}"
