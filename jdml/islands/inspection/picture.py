"""Plots the timeline of a job of islands: which island worked when, and the loss."""

from __future__ import annotations

import dataclasses
import math
import os
from typing import TYPE_CHECKING, Any

from jdml.islands.inspection.status import mean_loss
from jdml.islands.job import Job
from jdml.islands.job.records import Heartbeat, Record
from jdml.runtime import extras
from jdml.runtime.pictures import FONT, GREY, WIDTH, colour_of, write_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def draw(job: Job, path: str | os.PathLike[str]) -> Figure:
    """Saves a job's plot to a path such as ``run.png``, on a disk or in a bucket, and returns it.

    Each bar spans the local steps of one accepted weight update (*change*). It is timed by the
    island's clock, and excludes compilation.

    Raises:
      ValueError: no round is committed yet.
      ImportError: matplotlib is missing.
    """
    extras.require("The plot", ["matplotlib"], "plots")
    from matplotlib.figure import Figure

    records, lives = job.records(digests=False), job.lives()
    if not records:
        raise ValueError(
            f"{job.store.name} has no committed round yet, so there is nothing to plot."
        )
    lives.sort(key=lambda life: life["time"])
    start = job.spec["time"]
    units = [x for x in [("hours", 3600), ("minutes", 60)] if records[-1].time - start > 5 * x[1]]
    unit, seconds = units[0] if units else ("seconds", 1)

    def at(time: float) -> float:
        return float(time - start) / seconds

    has_losses = any(mean_loss(x) is not None for x in records)  # private islands store none
    heights = [0.6 + 0.5 * len({life["name"] for life in lives}), *([2.4] if has_losses else [])]
    figure = Figure(figsize=(WIDTH, sum(heights) + 0.6), layout="constrained")
    panels = figure.subplots(len(heights), sharex=True, height_ratios=heights, squeeze=False)[:, 0]
    work = panels[0]
    _draw_work(work, records, lives, at)
    if has_losses:
        _draw_losses(panels[1], records, job.members(), at)
    panels[-1].set_xlabel(f"{unit} since the job began")
    for panel in panels:
        panel.spines[["top", "right"]].set_visible(False)
        panel.grid(alpha=0.25, axis="x" if panel is work else "both")
        panel.set_axisbelow(True)
    title = f"Step {records[-1].step} of {job.num_steps}, round {len(records)}: activity per island"
    figure.suptitle(title, fontsize=FONT + 1)
    write_figure(figure, path, dpi=130)
    return figure


def _draw_work(panel: Any, records: list[Record], lives: list[dict[str, Any]], at: Any) -> None:
    """Draws a row of bars for each island.

    ``lives`` has an entry for each start of an island, and ``at`` maps a wall time to the x axis.
    """
    changes = [x for record in records for x in record.changes]
    total = sum(x.tokens for x in changes) or 1
    devices = {life["name"]: life["devices"] for life in lives}
    rows = {name: row for row, name in enumerate(devices)}
    labels = []
    for name, row in rows.items():
        island_changes = [x for x in changes if x.name == name]
        # The first change after a launch includes compilation, so its duration is estimated from
        # its number of steps.
        fallback_step_seconds = next(
            (x.step_seconds for x in island_changes if x.step_seconds), math.inf
        )
        for i, x in enumerate(island_changes):
            if x.first == 1:
                began = max(x.began, x.ended - x.steps * (x.step_seconds or fallback_step_seconds))
                island_changes[i] = dataclasses.replace(x, began=began)
        for parity, alpha in enumerate((1.0, 0.65)):  # so that single rounds can be told apart
            spans = [
                (at(x.began), at(x.ended) - at(x.began))
                for x in island_changes
                if x.round % 2 == parity
            ]
            panel.broken_barh(
                spans, (row - 0.3, 0.6), color=colour_of(row), alpha=alpha, linewidth=0
            )
        labels.append(
            f"{name}, {sum(x.tokens for x in island_changes) / total:.0%}\n{_short(devices[name])}"
        )
    starts = [(at(life["time"]), rows[life["name"]]) for life in lives]
    refused = [(at(r.time), rows[x.name]) for r in records for x in r.left_out if x.name in rows]
    for points, marker, label in [(starts, ">", "started"), (refused, "x", "change left out")]:
        if points:
            panel.plot(*zip(*points, strict=True), marker, color="black", ms=5, label=label)
    panel.set_yticks(list(rows.values()), labels)
    panel.set_ylim(len(rows) - 0.5, -0.5)
    panel.set_title("bars: accepted work; %: share of the tokens", loc="left", fontsize=FONT - 1)
    panel.legend(loc="lower right", bbox_to_anchor=(1, 0.95), fontsize=FONT - 1, frameon=False)


def _short(devices: str) -> str:
    """A description such as ``cpu as data=2 × fsdp=1`` without the axes of size 1."""
    kind, _, mesh = devices.partition(" as ")
    axes = [axis for axis in mesh.split(" × ") if axis and not axis.endswith("=1")]
    return ", ".join([kind, *axes])


def _draw_losses(panel: Any, records: list[Record], heartbeats: list[Heartbeat], at: Any) -> None:
    training = [(at(r.time), loss) for r in records if (loss := mean_loss(r)) is not None]
    validation: dict[tuple[str, float], float] = {}  # an island repeats its newest value
    for record in records:
        for x in record.changes:
            if x.val_loss is not None:
                validation.setdefault((x.name, x.val_loss), at(x.ended))
    # No change follows the last evaluation, so only the heartbeats have it.
    times = {record.round: record.time for record in records}
    for beat in heartbeats:
        if beat.val_loss is not None and beat.val_round in times:
            validation.setdefault((beat.name, beat.val_loss), at(times[beat.val_round]))
    if training:
        panel.plot(*zip(*training, strict=True), color=GREY, label="training, mean of a round")
    if validation:
        values = [loss for _, loss in validation]
        panel.plot(list(validation.values()), values, "o", color="black", ms=4, label="validation")
    panel.set_ylabel("loss")
    if training or validation:
        panel.legend(fontsize=FONT, frameon=False)
