"""Displays training progress: the loss, other metrics, throughput and the estimated time left."""

import contextlib
import datetime
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.table import Column

from jdml.runtime.printable import printable
from jdml.runtime.wording import format_bytes as format_bytes

LINES_PER_RUN = 20
"""The approximate maximum number of progress lines if the output is not a terminal."""

MIN_LINE_SECONDS = 10.0
"""Between the first and the last of these lines, those that would follow sooner are left out."""

FIRST_LINE_STEPS = 4
"""The first line is printed after this many steps, for an early estimate of the time left."""

MAX_METRICS = 6
"""The maximum number of the loss function's metrics to display. The log has all of them."""

REFRESH_SECONDS = 0.1
"""The interval at which Rich redraws the bar."""


class ProgressDisplay:
    """A progress bar on a terminal, or occasional lines of progress in other outputs.

    Every evaluation prints a line in either case.
    """

    def __init__(
        self, console: Console, name: str, first_step: int, num_steps: int, eval_every: int = 0
    ):
        self._console = console
        self._name = printable(name)
        self._every = max(1, num_steps // LINES_PER_RUN)
        self._num_steps = num_steps
        self._first_step = first_step
        # _weighted_seconds / _weight is a moving average of the seconds per token or example, and
        # _speed is its inverse.
        self._speed = self._weight = self._weighted_seconds = 0.0
        # _updated is the time of the last update. _start_time moves forward past the first step and
        # periodic evaluations, so that their difference is the time spent on training steps.
        self._start_time = self._updated = time.perf_counter()
        self._eval_every, self._eval_seconds, self._step_seconds = eval_every, 0.0, 0.0
        self._num_evaluations = 0
        self._progress: Progress | None = None
        self._shown_at = -math.inf  # when the bar last got a new text, or a line was printed

    def __enter__(self) -> ProgressDisplay:
        if self._console.is_terminal:
            self._progress = Progress(
                TextColumn("{task.description}", markup=False),
                BarColumn(bar_width=None),
                MofNCompleteColumn(table_column=Column(no_wrap=True)),
                TextColumn("{task.fields[text]}", markup=False, table_column=Column()),  # wraps
                console=self._console,
            )
            self._progress.start()
            self._task = self._progress.add_task(
                self._name, total=self._num_steps, completed=self._first_step, text=""
            )
        return self

    def would_show(self, step: int) -> bool:
        """Returns whether anyone would see this step's metrics. If not, :meth:`count` suffices."""
        if self._progress is None:
            return self._is_line_due(step)
        return time.perf_counter() - self._shown_at >= REFRESH_SECONDS

    def _is_line_due(self, step: int) -> bool:
        if step in (self._first_step + FIRST_LINE_STEPS, self._num_steps):
            return True
        return step % self._every == 0 and time.perf_counter() - self._shown_at >= MIN_LINE_SECONDS

    def count(
        self, row: Mapping[str, Any], samples_per_second: float, has_evaluated: bool = False
    ) -> float:
        """Adds a step to the estimates without displaying it, and returns the seconds left."""
        # Times are averaged, because one short step would dominate a mean of rates.
        if speed := row.get("tokens_per_second", samples_per_second):
            self._weight = 0.9 * self._weight + 1
            self._weighted_seconds = 0.9 * self._weighted_seconds + 1 / speed
            self._speed = self._weight / self._weighted_seconds
        return self._seconds_left(row["step"], has_evaluated)

    def update(
        self,
        row: Mapping[str, Any],
        is_local_loss: bool = False,
        evaluated: Collection[str] | None = None,
        metrics: Collection[str] = (),
        samples_per_second: float = 0.0,
    ) -> None:
        """Displays the metrics of one step.

        Args:
          row: The step's record in the metrics log.
          is_local_loss: Whether the loss and the metrics cover only this process's workers.
          evaluated: The keys of ``row`` that come from an evaluation, or None if there was none.
          metrics: The keys of ``row`` that come from the loss function.
          samples_per_second: The throughput to display if ``row`` has no ``tokens_per_second``.
        """
        speed, step = row.get("tokens_per_second", samples_per_second), row["step"]
        seconds_left = self.count(row, samples_per_second, evaluated is not None)
        prints_line = evaluated is not None or (self._progress is None and self._is_line_due(step))
        if not prints_line and self._progress is None:
            return
        parts = [f"loss {format_value(row['loss'])}" + (" (this process)" if is_local_loss else "")]
        names = [k for k in metrics if isinstance(row[k], int | float)][:MAX_METRICS]
        names += [k for k in evaluated or () if isinstance(row[k], int | float)]
        parts += [f"{k} {format_value(row[k])}" for k in names]
        parts += [
            f"{k} {row[k]:.2f}" for k in ("epoch", "epsilon") if isinstance(row.get(k), float)
        ]
        if speed:
            unit = "tokens" if "tokens_per_second" in row else "samples"
            parts.append(f"{self._speed:,.{0 if self._speed >= 10 else 2}f} {unit}/s")
        if "share_of_peak" in row:
            # Rescale this step's model FLOPs utilization to the smoothed speed.
            parts.append(f"MFU {row['share_of_peak'] * self._speed / speed:.0%}")
        if row["bytes_sent"] > 0:  # NaN stands for an unknown number
            parts.append(f"{format_bytes(row['bytes_sent'])} sent")
        if seconds_left:
            parts.append(f"{datetime.timedelta(seconds=round(seconds_left))} left")
        text = printable("  ".join(parts))
        if self._progress is not None:
            self._progress.update(self._task, completed=step, text=text)
        self._shown_at = time.perf_counter()
        if prints_line:
            line = f"{self._name}  {step}/{self._num_steps}  {text}"
            self._console.print(line, markup=False, soft_wrap=True)

    def exclude_time(self, seconds: float) -> None:
        """Excludes a pause since the last update, such as a compilation, from the estimates."""
        self._start_time += seconds
        self._updated += seconds

    def _seconds_left(self, step: int, has_evaluated: bool) -> float:
        """Estimates the time left from the mean time of a step and that of the last evaluation."""
        previous_update, self._updated = self._updated, time.perf_counter()
        self._num_evaluations += has_evaluated
        if step <= self._first_step + 1:  # the first step also loads the program
            self._start_time = self._updated
            return 0.0
        if has_evaluated and self._eval_every:
            eval_seconds = max(self._updated - previous_update - self._step_seconds, 0)
            self._start_time += eval_seconds
            if self._num_evaluations > 1:  # the first one is compiled, which is not repeated
                self._eval_seconds = eval_seconds
        self._step_seconds = (self._updated - self._start_time) / (step - self._first_step - 1)
        steps_left = self._num_steps - step
        evaluations_left = -(-steps_left // self._eval_every) if self._eval_every else 0
        return steps_left * self._step_seconds + evaluations_left * self._eval_seconds

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()


@contextlib.contextmanager
def log_if_slow(log: Callable[[str], object], what: str, seconds: float = 10) -> Iterator[None]:
    """Logs "still <what>" once the block has run for ``seconds``, and each time that doubles."""
    done = threading.Event()

    def remind() -> None:
        waited = 0.0
        # Wait `seconds` at first, and then as long again as has already passed.
        while not done.wait(pause := waited or seconds):
            waited += pause
            log(f"still {what}, after {waited:g} s")

    thread = threading.Thread(target=remind, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def format_value(value: float) -> str:
    """Formats a value with three decimals, or three significant digits if it is small."""
    return f"{value:#.3g}" if 0 < abs(value) < 0.1 else f"{value:.3f}"
