"""The tables of a comparison, in Markdown, and the picture of all comparisons."""

import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.time_to_loss.curve import at_goal
from benchmarks.time_to_loss.results import Results, Run
from benchmarks.time_to_loss.settings import Pair
from benchmarks.time_to_loss.worker import Setting
from jdml.runtime.pictures import FONT, colour_of, make_panels, write_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_PROGRAMS = {"jdml": "jdml", "torch": "PyTorch"}


def seconds(run: Run) -> float:
    """The time to the goal; infinite if the run does not reach it."""
    point = at_goal(run.curve, run.goal)
    return point.seconds if point else math.inf


def steps(run: Run) -> float:
    """The steps to the goal; infinite if the run does not reach it."""
    point = at_goal(run.curve, run.goal)
    return point.step if point else math.inf


def times_table(runs: Sequence[Run]) -> str:
    """A row for each method and library, with medians over the seeds and their ranges."""
    rates = _distinct(run.rate for run in runs)
    rows = [["method", "library", "steps", "last loss", "MB per step"]]
    rows[0] += [f"s at {_link(rate)}" for rate in rates]
    for setting, library in _distinct((run.setting, run.library) for run in runs):
        own = _select(runs, setting=setting, library=library)
        rows.append(
            [
                setting.label,
                library,
                f"{_median(steps, own):.0f}".replace("inf", "never"),
                f"{_median(lambda run: run.curve[-1].loss, own):.3f}",
                f"{_median(lambda run: run.bytes_per_step, own) / 1e6:.2f}",
                *(_spread([seconds(run) for run in _select(own, rate=rate)]) for rate in rates),
            ]
        )
    return _markdown(rows, num_texts=2)


def ratios_table(runs: Sequence[Run], pairs: Sequence[Pair]) -> str:
    """PyTorch's median seconds divided by jdml's; without ``pairs``, of the fastest methods."""
    ours = [run for run in runs if run.setting.program == "jdml"]
    theirs = [run for run in runs if run.setting.program == "torch"]
    columns = sorted(_distinct((x.library, x.rate) for x in ours), key=lambda x: x[0], reverse=True)

    def row(names: list[str], ours: Sequence[Run], theirs: Sequence[Run]) -> list[str]:
        return names + [
            _ratio(
                _fastest(_select(theirs, rate=rate)),
                _fastest(_select(ours, library=library, rate=rate)),
            )
            for library, rate in columns
        ]

    rows = [
        row([a.label, b.label], _select(ours, setting=a), _select(theirs, setting=b))
        for a, b in pairs
    ]
    header = ["jdml", "PyTorch", *(f"{library}, {_link(rate)}" for library, rate in columns)]
    return _markdown([header, *rows, row(["the fastest"] * 2, ours, theirs)], num_texts=2)


def paces_table(runs: Sequence[Run]) -> str:
    """The median milliseconds of a step, for each method, library and link."""
    rates = _distinct(run.rate for run in runs)
    rows = [["method", "library", *(f"ms per step, {_link(rate)}" for rate in rates)]]
    for setting, library in _distinct((run.setting, run.library) for run in runs):
        cells = (_select(runs, setting=setting, library=library, rate=rate) for rate in rates)
        paces = (_median(lambda run: 1e3 * run.seconds_per_step, own) for own in cells)
        rows.append([setting.label, library, *(f"{x:.1f}".replace("nan", "") for x in paces)])
    return _markdown(rows, num_texts=2)


def tuning_table(runs: Sequence[Run]) -> str:
    """A row for each run, with what does not depend on the link or the machine."""
    header = ["program", "method", "learning rate", "steps", "last loss", "MB per step"]
    rows = [
        [
            run.setting.program,
            run.setting.label,
            f"{run.setting.learning_rate:g}",
            f"{steps(run):.0f}".replace("inf", "never"),
            f"{run.curve[-1].loss:.3f}",
            f"{run.bytes_per_step / 1e6:.2f}",
        ]
        for run in runs
    ]
    return _markdown([header, *rows], num_texts=2)


def draw(comparisons: Sequence[Results], path: Path) -> None:
    """Draws the seconds to the goal: a row for each comparison, and a column for each rate."""
    rates = _distinct(run.rate for results in comparisons for run in results.runs)
    methods = [_distinct(run.setting for run in results.runs) for results in comparisons]
    heights = [1.0 + 0.23 * len(settings) for settings in methods]
    figure, panels = make_panels(
        len(comparisons), len(rates), statistics.mean(heights), sharey="row", height_ratios=heights
    )
    for row, results, settings in zip(panels, comparisons, methods, strict=True):
        for panel, rate in zip(row, rates, strict=True):
            for place, setting in enumerate(settings):
                _draw_bar(panel, place, _select(results.runs, setting=setting, rate=rate))
            panel.set_title(f"{results.comparison}, {_link(rate)}", fontsize=FONT, loc="left")
            panel.set_xlabel("seconds to the validation loss", fontsize=FONT - 1)
            panel.margins(x=0.17)
            panel.grid(False)
        names = [f"{_PROGRAMS[x.program]}: {x.label}" for x in settings]
        row[0].set_yticks(range(len(settings)), names)
        row[0].invert_yaxis()
    write_figure(figure, path, dpi=120)


def _draw_bar(panel: Axes, place: int, runs: Sequence[Run]) -> None:
    """The median time with the newest version of JAX, and a line over the range of the seeds."""
    if not runs:
        return
    times = [seconds(run) for run in _select(runs, library=max(x.library for x in runs))]
    reached, median = [x for x in times if x < math.inf], statistics.median(times)
    text, end = "not reached", 0.0
    if median < math.inf:
        colour = colour_of(0) if runs[0].setting.program == "jdml" else "0.72"
        panel.barh(place, median, height=0.7, color=colour)
        panel.hlines(place, min(reached), max(reached), color="black", linewidth=1)
        text, end = f"{median:.1f}", max(reached)
    panel.text(end, place, f" {text}", va="center", fontsize=FONT - 1)


def _select(runs: Iterable[Run], **fields: object) -> list[Run]:
    return [run for run in runs if all(getattr(run, name) == x for name, x in fields.items())]


def _distinct(values: Iterable) -> list:
    return list(dict.fromkeys(values))


def _median(measure: Callable[[Run], float], runs: Sequence[Run]) -> float:
    return statistics.median(map(measure, runs)) if runs else math.nan


def _fastest(runs: Sequence[Run]) -> float:
    """The median seconds of the setting for which they are least."""
    settings: list[Setting] = _distinct(run.setting for run in runs)
    return min((_median(seconds, _select(runs, setting=x)) for x in settings), default=math.nan)


def _ratio(theirs: float, ours: float) -> str:
    return "" if math.isnan(theirs / ours) else f"{theirs / ours:.2f}"


def _spread(values: Sequence[float]) -> str:
    if not values:
        return ""
    low, middle, high = (
        f"{x:.1f}".replace("inf", "never")
        for x in (min(values), statistics.median(values), max(values))
    )
    return middle if low == high else f"{middle} ({low}–{high})"


def _link(rate: float | None) -> str:
    if rate is None:
        return "no limit"
    return f"{rate:g} Mbit/s" if rate < 1000 else f"{rate / 1000:g} Gbit/s"


def _markdown(rows: Sequence[Sequence[str]], num_texts: int) -> str:
    """The first row is the header; numbers follow the first ``num_texts`` columns."""
    header, *body = (f"| {' | '.join(row)} |" for row in rows)
    rule = "|" + "---|" * num_texts + "---:|" * (len(rows[0]) - num_texts)
    return "\n".join([header, rule, *body])
