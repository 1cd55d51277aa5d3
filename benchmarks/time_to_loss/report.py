"""The table and the picture of a comparison."""

import math
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.table import Table

from benchmarks.time_to_loss.curve import Curve, at_goal
from jdml.runtime.pictures import FONT, GREY, colour_of, make_panels, write_figure

Runs = Mapping[str, Sequence[Curve]]
"""The curves of each method, one for each seed."""


def table(title: str, runs: Runs, goal: float) -> Table:
    """A row for each method, with medians over the seeds and their ranges."""
    columns = f"seconds to {goal:g}", "steps", "ms a step", "MB a step", "last loss"
    result = Table("method", *columns, title=title)
    for name, curves in runs.items():
        reached, ends = [at_goal(x, goal) for x in curves], [x[-1] for x in curves]
        result.add_row(
            name,
            _spread([x.seconds if x else math.inf for x in reached], ".1f"),
            _spread([x.step if x else math.inf for x in reached], ".0f"),
            f"{statistics.median(1e3 * x.seconds / (x.step - 1) for x in ends):.1f}",
            f"{statistics.median(1e-6 * x.sent / (x.step - 1) for x in ends):.3f}",
            _spread([x.loss for x in ends], ".3f"),
        )
    return result


def _spread(values: Sequence[float], form: str) -> str:
    low, middle, high = (
        "never" if math.isinf(x) else format(x, form)
        for x in (min(values), statistics.median(values), max(values))
    )
    return middle if low == high else f"{middle} ({low} to {high})"


def draw(results: Mapping[str, Mapping[float, Runs]], goal: float, path: Path) -> None:
    """Draws loss against seconds: a row for each comparison, and a column for each rate."""
    figure, panels = make_panels(len(results), max(map(len, results.values())), 2.8, sharey="row")
    for row, (comparison, by_rate) in zip(panels, results.items(), strict=True):
        for panel, (rate, runs) in zip(row, by_rate.items(), strict=True):
            for number, (name, curves) in enumerate(runs.items()):
                style = "--" if name.startswith("torch") else "-"
                for curve in curves:
                    _, seconds, _, losses = zip(*curve, strict=True)
                    (line,) = panel.plot(seconds, losses, style, color=colour_of(number), lw=1)
                line.set_label(name)
            panel.axhline(goal, color=GREY, linewidth=1, linestyle=":")
            panel.set(xlabel="seconds", xlim=(0, None), ylim=(0.95 * goal, 1.7 * goal))
            panel.set_title(f"{comparison}, {rate:g} Mbit/s", fontsize=FONT, loc="left")
        row[0].set_ylabel("validation loss")
        row[0].legend(fontsize=FONT - 2)
    write_figure(figure, path, dpi=120)
