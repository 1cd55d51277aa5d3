"""Matplotlib helpers that give all plots one style: legible on a phone, and color-blind safe."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jdml.runtime import storage

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

WIDTH = 6.4
"""Width in inches. On a screen of 360 pixels, letters of 10 points are then 8 pixels high."""
FONT = 10
GREY = "0.5"
COLOURS = (
    *("#0072b2", "#d55e00", "#009e73", "#000000", "#cc79a7"),
    *("#e69f00", "#56b4e9", "#882255", "#777777", "#332288"),
)
"""The Okabe-Ito palette without yellow, which is too light for text, plus three more colors."""


def colour_of(number: int) -> str:
    """Returns the color for the line with this index in a plot."""
    return COLOURS[number % len(COLOURS)]


def make_panels(
    rows: int, columns: int = 1, height: float = 2.4, **options: Any
) -> tuple[Figure, np.ndarray]:
    """A figure, and its panels ``[rows, columns]``, each ``height`` inches high."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH, rows * height), layout="constrained")
    panels = figure.subplots(rows, columns, squeeze=False, **options)
    for panel in panels.flat:
        panel.tick_params(labelsize=FONT - 1)
        panel.spines[["top", "right"]].set_visible(False)
        panel.grid(alpha=0.25)
    return figure, panels


class Named(NamedTuple):
    """The label of a plotted line: its text, its color, and the line's last y value."""

    name: str
    colour: str
    end: float


def name_lines(panel: Axes, lines: Iterable[Named], size: float = FONT - 1) -> None:
    """Writes each line's name to the right of the panel, at the line's end, without overlaps.

    Call it after setting the limits and the scale of the panel.
    """
    figure: Any = panel.get_figure()
    # The height of a text line as a fraction of the panel: line spacing 1.2, 72 points per inch.
    text_height = 1.2 * size / 72 / (panel.get_position().height * figure.get_figheight())
    low, high = sorted(panel.get_ylim())

    def height_of(line: Named) -> float:
        """The height of the line's end, as a fraction of the panel; 1 if it is not a number."""
        if not np.isfinite(line.end):
            return 1.0
        ys = (*panel.get_ylim(), min(max(line.end, low), high))
        bottom, top, at = panel.transScale.transform([(1, y) for y in ys])[:, 1]
        return float((at - bottom) / (top - bottom))

    placed = sorted(lines, key=height_of)
    heights = [height_of(line) for line in placed]
    rows = [1 + line.name.count("\n") for line in placed]
    gaps = [text_height * (a + b) / 2 for a, b in itertools.pairwise(rows)]
    # Moves names up if they are too close, then down if they are above the panel.
    for k, gap in enumerate(gaps):
        heights[k + 1] = max(heights[k + 1], heights[k] + gap)
    above = 1.0
    for k in reversed(range(len(heights))):
        heights[k] = min(heights[k], above)
        above = heights[k] - (gaps[k - 1] if k else 0)
    for line, height in zip(placed, heights, strict=True):
        panel.annotate(
            line.name,
            (1.02, height),
            xycoords="axes fraction",
            color=line.colour,
            fontsize=size,
            va="center",
            annotation_clip=False,
            parse_math=False,  # names may contain dollar signs
        )


def plain_log_scale(panel: Axes) -> None:
    """Gives the panel a logarithmic y axis with ticks such as 0.2, 0.5 and 1."""
    from matplotlib.ticker import LogLocator, NullLocator

    panel.set_yscale("log")
    panel.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    panel.yaxis.set_major_formatter("{x:g}")
    panel.yaxis.set_minor_locator(NullLocator())


def write_figure(figure: Any, path: str | os.PathLike[str], **options: Any) -> None:
    """Saves a Matplotlib figure with ``savefig``, on a disk or in a bucket."""
    with storage.replacing(path, "wb") as file:
        figure.savefig(file, format=Path(path).suffix[1:] or "png", **options)
