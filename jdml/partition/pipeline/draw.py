"""Plots timelines of pipeline schedules."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from jdml.partition.pipeline.simulate import Timeline
from jdml.runtime.pictures import FONT, WIDTH, write_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_COLOURS = {
    "F": ("#9ecae1", "#4292c6", "#6baed6", "#c6dbef"),
    "B": ("#fdd0a2", "#f58231", "#fdae6b", "#fee6ce"),
    "W": ("#e8e8e8", "#a8a8a8", "#d0d0d0", "#f4f4f4"),
}
_MOST_NUMBERS = 60
"""Bars are numbered only if no stage has more operations than this; more would not be legible."""


def draw(timelines: Timeline | Sequence[Timeline], file: str | Path | None = None) -> "Figure":
    """Plots timelines below each other on one time axis, with their bubbles and activations.

    Each operation is a bar with the number of its micro-batch. The chunks of a stage have different
    shades.

    Args:
      timelines: From :func:`jdml.partition.pipeline.simulate`.
      file: Where to write the plot; the suffix sets the format (``.png``, ``.svg``, ``.pdf``).
    """
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    shown = [timelines] if isinstance(timelines, Timeline) else list(timelines)
    height = sum(0.6 + 0.27 * len(timeline.stages) for timeline in shown)
    figure = Figure(figsize=(WIDTH, height + 0.7), layout="constrained")
    panels = figure.subplots(
        len(shown),
        1,
        squeeze=False,
        sharex=True,
        height_ratios=[len(timeline.stages) for timeline in shown],
    )
    span = max(timeline.span for timeline in shown)
    for panel, timeline in zip(panels[:, 0], shown, strict=True):
        _panel(panel, timeline)
        panel.set_xlim(0, span)
    panels[-1, 0].set_xlabel("time; numbers in the bars: micro-batches")
    kinds = {p.op.kind for timeline in shown for row in timeline.stages for p in row}
    names = {"F": "forward", "B": "backward", "W": "parameters' gradients"}
    figure.legend(
        handles=[Patch(color=_COLOURS[k][2], label=names[k]) for k in "FBW" if k in kinds],
        loc="outside lower center",
        ncols=3,
        fontsize=FONT,
        frameon=False,
    )
    if file is not None:
        write_figure(figure, file, dpi=120)
    return figure


def _panel(panel: "Axes", timeline: Timeline) -> None:
    for stage, row in enumerate(timeline.stages):
        for p in row:
            shades = _COLOURS[p.op.kind]
            panel.barh(
                stage,
                p.end - p.start,
                left=p.start,
                height=0.9,
                color=shades[p.op.chunk % len(shades)] if timeline.chunks > 1 else shades[2],
                edgecolor="white",
                linewidth=0.5,
            )
            if len(row) <= _MOST_NUMBERS:
                panel.text(
                    (p.start + p.end) / 2,
                    stage,
                    str(p.op.micro_batch),
                    ha="center",
                    va="center_baseline",
                    fontsize=FONT - 2,
                )
    held = ", ".join(f"{n / timeline.chunks:.3g}" for n in timeline.peak_activations)
    panel.set_title(
        f"{timeline.name}: a step takes {timeline.span:g}, bubble {timeline.bubble:.1%}\n"
        f"most activations on each stage: {held}",
        fontsize=FONT,
        loc="left",
    )
    panel.set_yticks(
        range(len(timeline.stages)), [f"stage {s}" for s in range(len(timeline.stages))]
    )
    panel.invert_yaxis()
    panel.tick_params(labelsize=FONT - 1, length=0)
    panel.spines[["top", "right", "left"]].set_visible(False)
