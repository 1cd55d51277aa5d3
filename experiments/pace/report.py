"""The table and the picture of the pace experiment."""

from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from experiments.curves import reached
from experiments.pace.config import Config
from experiments.tables import make_table, spread, spread_of
from jdml.runtime.pictures import (
    FONT,
    GREY,
    Named,
    colour_of,
    make_panels,
    name_lines,
    plain_log_scale,
    write_figure,
)

Rows = list[dict[str, Any]]
POINTS = 40
"""Maximum number of points of a curve in the picture."""


def of(rows: Rows, **wanted: Any) -> Rows:
    """The rows with these values."""
    return [r for r in rows if all(r[k] == v for k, v in wanted.items())]


def to_target(config: Config, rows: Rows, clock: str, method: str) -> np.ndarray:
    """Time to the target, ``[seed]``."""
    mine = of(rows, clock=clock, method=method)
    column = config.unit.replace(" ", "_")
    seeds = list(dict.fromkeys(r["seed"] for r in mine))
    return np.array([reached(of(mine, seed=s), config.target, column) for s in seeds])


def table_of(config: Config, clock: str, rows: Rows, runs: Rows) -> Table:
    """One line for each method: speed, staleness, and time to the target."""
    column = config.unit.replace(" ", "_")
    base = to_target(config, rows, clock, config.methods[0])
    table = make_table(
        f"{clock.capitalize()}: {config.unit} to a training loss of {config.target:g}, "
        f"{spread_of(len(base))}",
        ["method"],
        [
            "learning\nrate",
            "seconds\nto that\nloss",
            f"relative\nto\n{config.methods[0]}",
            "updates\nper s and\nworker",
            "time\nspent\nwaiting",
            "staleness,\nmean\n(largest)",
            "updates\ndropped",
            "final\nloss",
        ],
        "Staleness: steps by which a worker is ahead of the slowest. "
        f"–: not within {config.length:g} {config.unit}.",
    )
    for name in config.methods:
        mine = of(runs, clock=clock, method=name)
        time = to_target(config, rows, clock, name)
        last = [of(rows, clock=clock, method=name, seed=r["seed"])[-1]["loss"] for r in mine]
        per_second = np.mean([r["updates"] / config.num_workers / r[column] for r in mine])
        refused = np.mean([r["refused"] / max(r["refused"] + r["updates"], 1) for r in mine])
        table.add_row(
            name,
            f"{mine[0]['learning_rate']:g}",
            spread(time, 1),
            spread(time / base, 2),
            f"{per_second:.2f}",
            f"{100 * np.mean([r['waiting'] for r in mine]):.0f} %",
            f"{np.mean([r['staleness'] for r in mine]):.1f} ({max(r['most_stale'] for r in mine)})",
            f"{100 * refused:.0f} %",
            f"{np.mean(last):.4f}",
        )
    return table


def plot(config: Config, rows: Rows, path: Path) -> None:
    """Loss against time, as a geometric mean over the seeds; one panel per model of delays."""
    column = config.unit.replace(" ", "_")
    figure, panels = make_panels(len(config.clocks), 1, 3.3)
    for clock, panel in zip(config.clocks, panels[:, 0], strict=True):
        lines = []
        for number, name in enumerate(config.methods):
            mine = of(rows, clock=clock, method=name)
            curves = [of(mine, seed=s) for s in dict.fromkeys(r["seed"] for r in mine)]
            few = slice(None, min(map(len, curves)), -(-min(map(len, curves)) // POINTS))
            time = np.mean([[r[column] for r in c[few]] for c in curves], axis=0)
            loss = np.exp(np.mean([[np.log(r["loss"]) for r in c[few]] for c in curves], 0))
            style = ("-", "--")[number % 2]  # lines may overlap
            panel.plot(time, loss, color=colour_of(number), ls=style, lw=1.8)
            taken = to_target(config, rows, clock, name).mean()
            label = f"{name}: {taken:.{0 if taken > 10 else 1}f} s" if np.isfinite(taken) else name
            lines.append(Named(label, colour_of(number), loss[-1]))
        panel.axhline(config.target, color=GREY, lw=1, ls=":")
        plain_log_scale(panel)
        panel.set(xlim=(0, config.length), xlabel=config.unit, ylabel="training loss, nats")
        title = f"{clock}; at each name: time to a loss of {config.target:g}"
        panel.set_title(title, fontsize=FONT, loc="left")
        name_lines(panel, lines, FONT)
    write_figure(figure, path, dpi=120)
