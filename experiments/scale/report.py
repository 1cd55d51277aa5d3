"""The tables and the picture of the scale experiment."""

from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from experiments.curves import reached
from experiments.scale.config import Config
from experiments.tables import make_table
from jdml.runtime.pictures import (
    FONT,
    GREY,
    Named,
    colour_of,
    make_panels,
    name_lines,
    write_figure,
)

Rows = list[dict[str, Any]]


def training_table(config: Config, runs: Rows, rows: Rows) -> Table:
    """One line for each method."""
    table = make_table(
        f"Training with {config.workers[-1]:,} workers for {config.virtual_seconds:g} virtual "
        "seconds",
        ["method"],
        [
            "learning\nrate",
            "updates per\nvirtual\nsecond",
            "time\nspent\nwaiting",
            "mean\nstaleness",
            "updates\ndropped",
            "final\nloss",
            f"virtual\nseconds to\nloss {config.target:g}",
        ],
        "Staleness: steps by which a worker is ahead of the slowest. –: not reached.",
    )
    for run in runs:
        mine = [r for r in rows if r["method"] == run["method"]]
        there = reached(mine, config.target, "virtual_seconds")
        table.add_row(
            run["method"],
            f"{run['learning_rate']:g}",
            f"{run['updates'] / run['virtual_seconds']:.0f}",
            f"{100 * run['waiting']:.0f} %",
            f"{run['staleness']:.2f}",
            f"{100 * run['refused'] / max(run['refused'] + run['updates'], 1):.0f} %",
            f"{mine[-1]['loss']:.3f}",
            f"{there:.1f}" if np.isfinite(there) else "–",
        )
    return table


def effort_table(runs: Rows) -> Table:
    """What it took to simulate each training."""
    table = make_table(
        "The cost of simulating these trainings, each at that learning rate",
        ["method"],
        ["wall seconds", "events", "memory added"],
        "Events are computations, pushes that arrive, and pulls that are answered.",
    )
    for run in runs:
        added = f"{run['grown_bytes'] / 1e6:.0f} MB"
        table.add_row(run["method"], f"{run['wall_seconds']:.1f}", f"{run['events']:,}", added)
    return table


def cost_table(config: Config, costs: Rows) -> Table:
    """Thousands of events per second of processor time (of wall time), without gradients."""
    cases = list(dict.fromkeys((c["parameters"], c["workers"]) for c in costs))
    table = make_table(
        "The simulator alone, without gradients: thousands of events per second",
        ["method"],
        [f"{workers:,} workers\n{parameters:,} parameters" for parameters, workers in cases],
        "The first figure is per second of processor time, the one in brackets of wall time.",
    )
    for name in config.methods:
        cells = []
        for case in cases:
            (c,) = [
                c for c in costs if (c["method"], c["parameters"], c["workers"]) == (name, *case)
            ]
            rates = (c["events"] / c[f"{kind}_seconds"] / 1e3 for kind in ("process", "wall"))
            cells.append("{:.0f} ({:.0f})".format(*rates))
        table.add_row(name, *cells)
    return table


def plot(config: Config, rows: Rows, path: Path) -> None:
    """Loss against virtual time."""
    figure, ((panel,),) = make_panels(1, 1, 3.4)
    lines = []
    for number, name in enumerate(config.methods):
        mine = [r for r in rows if r["method"] == name]
        times, losses = ([r[key] for r in mine] for key in ("virtual_seconds", "loss"))
        panel.plot(times, losses, color=colour_of(number), lw=2)
        lines.append(Named(name, colour_of(number), losses[-1]))
    panel.axhline(config.target, color=GREY, lw=1, ls=":")
    panel.set(xlim=(0, config.virtual_seconds), ylim=(0, None))
    panel.set(xlabel="virtual seconds", ylabel="training loss, nats")
    title = f"{config.workers[-1]:,} workers with heavy-tailed step times"
    panel.set_title(title, fontsize=FONT, loc="left")
    name_lines(panel, lines, FONT)
    write_figure(figure, path, dpi=120)
