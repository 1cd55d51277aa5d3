"""Shows the progress of a run."""

import datetime
import time
from collections.abc import Mapping
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from jdml.train.monitor.traffic import format_bytes

LINES_PER_RUN = 20
"""Approximate number of progress lines that a run prints if the output is not a terminal."""


class Bar:
    """A progress bar on a terminal, or occasional lines of progress in other outputs."""

    def __init__(self, console: Console, name: str, first: int, num_steps: int):
        self._console = console
        self._name = name
        self._every = max(1, num_steps // LINES_PER_RUN)
        self._num_steps = num_steps
        self._first = first
        self._speed = 0.0
        self._began = time.perf_counter()
        self._progress: Progress | None = None

    def __enter__(self) -> "Bar":
        if self._console.is_terminal:
            self._progress = Progress(
                TextColumn("{task.description}", markup=False),
                BarColumn(bar_width=None),
                MofNCompleteColumn(),
                TextColumn("{task.fields[text]}", markup=False),
                TimeRemainingColumn(),
                console=self._console,
            )
            self._progress.start()
            self._task = self._progress.add_task(
                self._name, total=self._num_steps, completed=self._first, text=""
            )
        return self

    def update(self, row: Mapping[str, Any], own: bool = False) -> None:
        """Shows a row of metrics; ``own`` says that its loss is only that of this process."""
        speed = row.get("tokens_per_second", 0.0)
        self._speed = speed if not self._speed else 0.9 * self._speed + 0.1 * speed
        parts = [f"loss {row['loss']:.3f}" + " (this process)" * own]
        parts += [f"{k} {v:.3f}" for k, v in row.items() if k.startswith("val_")]
        if speed:
            parts.append(f"{self._speed:,.0f} tokens/s")
        if "share_of_peak" in row:
            parts.append(f"{row['share_of_peak'] * self._speed / speed:.0%} of the peak")
        parts.append(f"{format_bytes(row['bytes_sent'])} sent")
        text = "  ".join(parts)
        if self._progress is not None:
            self._progress.update(self._task, completed=row["step"], text=text)
        elif row["step"] % self._every == 0 or row["step"] == self._num_steps:
            if self._first < row["step"] < self._num_steps:
                each = (time.perf_counter() - self._began) / (row["step"] - self._first)
                left = round(each * (self._num_steps - row["step"]))
                text += f"  {datetime.timedelta(seconds=left)} left"
            self._console.print(
                f"{self._name}  {row['step']}/{self._num_steps}  {text}", markup=False
            )

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()
