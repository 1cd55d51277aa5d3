"""Shows the progress of an experiment; used by several experiments."""

import time
from collections.abc import Callable, Iterable, Iterator

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

SECONDS_PER_LINE = 5
"""Least time from one line of progress to the next, if the output is not a terminal."""


def track[T](
    runs: Iterable[T], activity: str, console: Console, name_of: Callable[[T], str] = str
) -> Iterator[T]:
    """Yields the runs, and shows the current one in a bar on a terminal, or else in a line.

    Args:
      runs: What to do, one after the other.
      activity: What is done with each, such as ``"training"``.
      console: Where the progress is shown.
      name_of: The name of a run.
    """
    runs = list(runs)
    if not console.is_terminal:
        next_line = 0.0
        for number, run in enumerate(runs, 1):
            if time.monotonic() >= next_line:
                console.print(f"{activity}  {number}/{len(runs)}  {name_of(run)}")
                next_line = time.monotonic() + SECONDS_PER_LINE
            yield run
        return
    name = TextColumn("{task.description}", markup=False)
    columns = TextColumn(activity), BarColumn(20), MofNCompleteColumn(), TimeElapsedColumn(), name
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("", total=len(runs))
        for run in runs:
            bar.update(task, description=name_of(run))
            yield run
            bar.advance(task)
