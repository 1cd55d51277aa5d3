"""Figures that are readable on a phone; used by several experiments."""

import itertools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

WIDTH = 6.4
"""Width in inches. On a screen of 360 pixels, letters of 10 points are then 8 pixels high."""
FONT = 10
GREY = "0.5"


def make_panels(
    rows: int, columns: int = 1, height: float = 2.4, **options: Any
) -> "tuple[Figure, np.ndarray]":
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
    """The name of a line, its colour, and its final value."""

    name: str
    colour: str
    end: float


def name_lines(panel: "Axes", lines: Iterable[Named], size: float = FONT - 1) -> None:
    """Writes each line's name to the right of the panel, at the line's end, without overlaps.

    Call it after setting the limits and the scale of the panel.
    """
    figure = panel.get_figure()
    assert figure is not None
    letter = 1.2 * size / 72 / (panel.get_position().height * figure.get_figheight())
    limits = sorted(panel.get_ylim())

    def height_of(line: Named) -> float:
        """The height of the line's end, as a fraction of the panel; 1 if it is not a number."""
        if not np.isfinite(line.end):
            return 1.0
        ys = (*panel.get_ylim(), np.clip(line.end, *limits))
        bottom, top, at = panel.transScale.transform([(1, y) for y in ys])[:, 1]
        return float((at - bottom) / (top - bottom))

    placed = sorted(lines, key=height_of)
    heights = [height_of(line) for line in placed]
    rows = [1 + line.name.count("\n") for line in placed]
    gaps = [letter * (a + b) / 2 for a, b in itertools.pairwise(rows)]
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
        )
