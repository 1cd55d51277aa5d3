"""Simulates a pipeline schedule without running a model, and shows it as text or as a plot.

Chunk c of stage s is segment ``c * num_stages + s`` of the model.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Group
from rich.table import Table
from rich.text import Text

from jdml.compiler.pipeline.schedule import (
    Op,
    OpKind,
    Schedule,
    TimedOp,
    assign_times,
    count_peak_in_flight,
)
from jdml.runtime.pictures import FONT, WIDTH, write_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_COLORS = {
    "F": ("#9ecae1", "#4292c6", "#6baed6", "#c6dbef"),
    "B": ("#fdd0a2", "#f58231", "#fdae6b", "#fee6ce"),
    "W": ("#e8e8e8", "#a8a8a8", "#d0d0d0", "#f4f4f4"),
}
_MAX_LABELED_OPS = 60
"""Bars are numbered only if no stage has more operations than this; more would not be legible."""
_TEXT_WIDTH = 96
_STYLES: dict[OpKind, str] = {"F": "black on cyan", "B": "black on green", "W": "black on yellow"}


@dataclass(frozen=True)
class Timeline:
    """Start and end times of all operations of a training step.

    ``rich.print`` shows it as text, :func:`jdml.partition.pipeline.draw` as a plot.

    Attributes:
      name: The schedule's name.
      stages: ``[stage][i]``, the operations with start and end times, in order.
      peak_activations: Peak number of chunk activations stored on each stage. An activation is
        stored from F to B, or to W if the schedule splits the backward pass.
      chunks: Number of chunks on a stage; the activations of a chunk are ``1/chunks`` of those of a
        whole stage.
    """

    name: str
    stages: tuple[tuple[TimedOp, ...], ...]
    peak_activations: tuple[int, ...]
    chunks: int

    @property
    def span(self) -> float:
        """Time from the start of the first operation to the end of the last one."""
        return max(row[-1].end for row in self.stages)

    @property
    def busy(self) -> tuple[float, ...]:
        """Total duration of each stage's operations."""
        return tuple(sum(p.end - p.start for p in row) for row in self.stages)

    @property
    def bubble(self) -> float:
        """The fraction of time in which stages are idle, 0 to 1."""
        return 1 - sum(self.busy) / (len(self.stages) * self.span)

    def __str__(self) -> str:
        """Returns one line per stage; ``F3`` is the forward pass of micro-batch 3."""
        return "\n".join(line.plain.rstrip() for line in self._render_lines())

    def __rich__(self) -> Group:
        table = Table(box=None, pad_edge=False)
        for name in ("stage", "busy", "activations"):
            table.add_column(name, justify="right")
        for stage, (busy, peak) in enumerate(zip(self.busy, self.peak_activations, strict=True)):
            held = str(peak) if self.chunks == 1 else f"{peak} / {self.chunks}"
            table.add_row(str(stage), f"{busy / self.span:.1%}", held)
        title = Text(f"{self.name}: {self.span:g} in all, bubble {self.bubble:.1%}", style="bold")
        return Group(title, *self._render_lines(), table)

    def _render_lines(self) -> list[Text]:
        """Renders one line per stage, with widths in proportion to durations.

        Operations carry the number of their micro-batch if that fits into ``_TEXT_WIDTH``.
        """
        min_duration = min(p.end - p.start for row in self.stages for p in row)
        label_width = max(len(_label(p.op)) for row in self.stages for p in row)
        chars_per_time = label_width / min_duration
        labeled = self.span * chars_per_time <= _TEXT_WIDTH
        if not labeled:
            chars_per_time = min(1 / min_duration, _TEXT_WIDTH / self.span)
        lines = []
        for row in self.stages:
            line = Text()
            for p in row:
                start, end = round(p.start * chars_per_time), round(p.end * chars_per_time)
                line.append("·" * (start - len(line)))
                text = _label(p.op).ljust(end - start) if labeled else p.op.kind * (end - start)
                line.append(text, style=_STYLES[p.op.kind])
            lines.append(line)
        return lines


def simulate(
    schedule: Schedule,
    num_stages: int,
    micro_batches: int,
    *,
    t_f: float = 1.0,
    t_b: float = 1.0,
    t_w: float = 1.0,
    transfer: float = 0.0,
    layers: Sequence[int] | None = None,
    lockstep: bool = False,
) -> Timeline:
    """Computes the timeline of one training step.

    Args:
      schedule: A schedule, as for :func:`jdml.partition.pipeline.pipeline`.
      num_stages: S, the number of stages.
      micro_batches: M, the number of micro-batches.
      t_f: Time of an average stage's forward pass for one micro-batch, in any unit.
      t_b: Time to compute the gradient of the stage's input.
      t_w: Time to compute the gradient of the stage's parameters; an unsplit backward pass takes
        ``t_b + t_w``.
      transfer: Time to send the result of an operation to the next stage.
      layers: Number of layers of each segment, in model order; the time of a segment is
        proportional to it. With None all segments take the same time.
      lockstep: Whether stages synchronize after every tick, as they do in the compiled program. A
        tick then takes as long as its longest operation, plus a transfer. Without it, each stage
        starts an operation as soon as its inputs are available.

    Raises:
      ValueError: the schedule does not support these numbers of stages and micro-batches, or a
        time is not positive.
    """
    if min(t_f, t_b, t_w) <= 0 or transfer < 0:
        raise ValueError(
            f"simulate: t_f={t_f}, t_b={t_b}, t_w={t_w}, transfer={transfer}; expected times > 0 "
            "and a transfer >= 0."
        )
    segments = num_stages * schedule.chunks
    if layers is not None and len(layers) != segments:
        raise ValueError(
            f"simulate: layers={tuple(layers)}; expected the number of layers of each of "
            f"{segments} segments ({num_stages} stages × {schedule.chunks} chunks)."
        )
    orders = schedule.orders(num_stages, micro_batches)
    times: dict[OpKind, float] = {
        "F": t_f,
        "B": t_b if schedule.splits_backward else t_b + t_w,
        "W": t_w,
    }

    def duration(stage: int, op: Op) -> float:
        relative_size = 1.0
        if layers is not None:
            relative_size = layers[op.chunk * num_stages + stage] * segments / sum(layers)
        return times[op.kind] * relative_size / schedule.chunks

    if lockstep:
        stages = _assign_lockstep_times(
            assign_times(orders, lambda stage, op: 1.0), duration, transfer
        )
    else:
        stages = assign_times(orders, duration, transfer)
    freed_by: OpKind = "W" if schedule.splits_backward else "B"
    return Timeline(
        schedule.name,
        tuple(tuple(row) for row in stages),
        tuple(count_peak_in_flight(order, freed_by) for order in orders),
        schedule.chunks,
    )


def _assign_lockstep_times(
    ticks: list[list[TimedOp]], duration: Callable[[int, Op], float], transfer: float
) -> list[list[TimedOp]]:
    """Converts unit-length ticks to times; each tick waits for its slowest stage and a transfer."""
    num_ticks = int(max(row[-1].end for row in ticks))
    longest = [0.0] * num_ticks
    for stage, row in enumerate(ticks):
        for p in row:
            tick = int(p.start)
            longest[tick] = max(longest[tick], duration(stage, p.op))
    starts = list(itertools.accumulate(longest, lambda at, time: at + time + transfer, initial=0.0))
    return [
        [TimedOp(p.op, starts[int(p.start)], starts[int(p.start)] + duration(s, p.op)) for p in row]
        for s, row in enumerate(ticks)
    ]


def _label(op: Op) -> str:
    return f"{op.kind}{op.micro_batch}"


def draw(timelines: Timeline | Sequence[Timeline], file: str | Path | None = None) -> Figure:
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
    ratios = [len(timeline.stages) for timeline in shown]
    panels = figure.subplots(len(shown), 1, squeeze=False, sharex=True, height_ratios=ratios)
    span = max(timeline.span for timeline in shown)
    for panel, timeline in zip(panels[:, 0], shown, strict=True):
        _draw_panel(panel, timeline)
        panel.set_xlim(0, span)
    panels[-1, 0].set_xlabel("time; numbers in the bars: micro-batches")
    kinds = {p.op.kind for timeline in shown for row in timeline.stages for p in row}
    names = {"F": "forward", "B": "backward", "W": "parameters' gradients"}
    figure.legend(
        handles=[Patch(color=_COLORS[k][2], label=names[k]) for k in "FBW" if k in kinds],
        loc="outside lower center",
        ncols=3,
        fontsize=FONT,
        frameon=False,
    )
    if file is not None:
        write_figure(figure, file, dpi=120)
    return figure


def _draw_panel(panel: Axes, timeline: Timeline) -> None:
    for stage, row in enumerate(timeline.stages):
        for p in row:
            shades = _COLORS[p.op.kind]
            panel.barh(
                stage,
                p.end - p.start,
                left=p.start,
                height=0.9,
                color=shades[p.op.chunk % len(shades)] if timeline.chunks > 1 else shades[2],
                edgecolor="white",
                linewidth=0.5,
            )
            if len(row) <= _MAX_LABELED_OPS:
                at, number = ((p.start + p.end) / 2, stage), str(p.op.micro_batch)
                panel.text(*at, number, ha="center", va="center_baseline", fontsize=FONT - 2)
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
