"""Tables and pictures of the gossip experiment."""

from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from experiments.gossip.config import Config
from experiments.tables import make_table, spread, spread_of
from jdml.communicate.topology import Graph
from jdml.runtime.pictures import (
    FONT,
    Named,
    colour_of,
    make_panels,
    name_lines,
    plain_log_scale,
    write_figure,
)
from jdml.train.monitor.progress import format_bytes

Rows = list[dict[str, Any]]
ROUNDING = 1e-5
"""Distances, relative to the initial one, below which the rounding of f32 is visible."""


def pick(rows: Rows, part: str) -> dict[str, Rows]:
    """The rows of one part of the experiment, by name."""
    names = dict.fromkeys(r["name"] for r in rows if r["part"] == part)
    return {n: [r for r in rows if (r["part"], r["name"]) == (part, n)] for n in names}


def decay(distances: list[float], period: int) -> float | None:
    """Asymptotic factor per round, from the second half of the values above the rounding error.

    It covers whole periods, so that all graphs of a sequence count equally; ``None`` if there are
    too few values.
    """
    last = sum(1 for d in distances if d > ROUNDING) - 1
    num_rounds = max(last // 2 // period, 1) * period
    if num_rounds < 2 or last < num_rounds:
        return None
    return float((distances[last] / distances[last - num_rounds]) ** (1 / num_rounds))


def averaging_table(graphs: dict[str, Graph], rows: Rows) -> Table:
    """The predicted and the measured rate for each graph."""
    workers = next(iter(graphs.values())).num_workers
    table = make_table(
        f"Averaging exact values among {workers} workers",
        ["graph"],
        [
            "sent per\nround",
            "spectral\ngap",
            "period,\nrounds",
            "predicted\nfactor",
            "measured\nfactor",
            f"rounds\nto {ROUNDING:.0e}",
            f"sent\nto {ROUNDING:.0e}",
        ],
        "Each round multiplies the distance between the workers by the factor. The gap is that of "
        "a whole period. Bytes are per device. –: the distance stayed above "
        f"{ROUNDING:.0e} of the initial one.",
    )
    for name, mine in pick(rows, "averaging").items():
        graph = graphs[name]
        left = 1 - graph.spectral_gap
        measured = decay([r["distance"] for r in mine], graph.period)
        there = next((r for r in mine if r["distance"] <= ROUNDING), None)
        table.add_row(
            name,
            format_bytes(mine[1]["bytes_sent"]),
            f"{graph.spectral_gap:.4f}",
            str(graph.period),
            f"{left ** (1 / graph.period):.4f}" if left > 1e-9 else "0",
            "0" if measured is None else f"{measured:.4f}",
            str(there["round"]) if there else "–",
            format_bytes(there["bytes_sent"]) if there else "–",
        )
    return table


def compressed_table(config: Config, rows: Rows) -> Table:
    """The distances that the workers reached on the ring."""
    table = make_table(
        f"Averaging {config.averaging.elements:,} elements on a ring of {config.workers} workers, "
        "with compression",
        ["method"],
        ["sent per\nround", "rounds", "final\ndistance", "sent\nin all", "drift of\nthe mean"],
        "Distance and drift are relative to the initial distance. Bytes are per device.",
    )
    for name, mine in pick(rows, "compressed").items():
        table.add_row(
            name,
            format_bytes(mine[1]["bytes_sent"]),
            f"{mine[-1]['round']:,}",
            f"{mine[-1]['distance']:.1e}",
            format_bytes(mine[-1]["bytes_sent"]),
            f"{mine[-1]['mean_moved']:.0e}",
        )
    return table


def training_table(config: Config, rows: Rows) -> Table:
    """The results at the end of training."""
    table = make_table(
        f"A network on digits (Dirichlet alpha {config.training.alpha:g}) after "
        f"{config.training.steps} steps, {spread_of(len(config.seeds))}",
        ["method"],
        [
            "sent per\nstep",
            "consensus\ndistance",
            "test loss\nown models",
            "test loss\nmean model",
            "accuracy, %\nown models",
            "accuracy, %\nmean model",
        ],
        "Own models: the workers' average result. Mean model: the result of their averaged "
        "parameters.",
    )
    for name, mine in pick(rows, "training").items():
        last = [r for r in mine if r["step"] == config.training.steps]
        cells = [f"{np.mean([r['distance'] for r in last]):.3f}"]
        for key, scale, digits in (
            ("loss_own", 1, 3),
            ("loss_mean", 1, 3),
            ("accuracy_own", 100, 1),
            ("accuracy_mean", 100, 1),
        ):
            cells.append(spread([scale * r[key] for r in last], digits))
        table.add_row(name, format_bytes(last[0]["bytes_sent"] / config.training.steps), *cells)
    return table


def plot_averaging(rows: Rows, path: Path) -> None:
    """Distance against rounds for each graph, and with compression against rounds and bytes."""
    figure, panels = make_panels(3, 1, 2.5)
    by_graph, by_round, by_bytes = panels[:, 0]
    exact, compressed = pick(rows, "averaging"), pick(rows, "compressed")
    for panel, part, x, title in (
        (by_graph, exact, "round", "exact values, on each graph"),
        (by_round, compressed, "round", "on the ring, compressed"),
        (by_bytes, compressed, "bytes_sent", "on the ring, compressed"),
    ):
        panel.set_title(title, fontsize=FONT, loc="left")
        panel.set_yscale("log")
        panel.set_ylim(1e-7, 2)
        panel.set_xlabel("rounds" if x == "round" else "bytes sent per device", fontsize=FONT - 1)
        lines = [_line(panel, mine, x, n, name) for n, (name, mine) in enumerate(part.items())]
        if x == "round":
            panel.set_xscale("symlog", linthresh=1)
            panel.set_xlim(left=0)
            panel.xaxis.set_major_formatter(lambda x, _: f"{x:,.0f}")
        else:
            panel.set_xscale("log")
            panel.xaxis.set_major_formatter(in_bytes)
        name_lines(panel, lines)
    figure.supylabel("distance between the workers, relative to the initial one", fontsize=FONT)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def plot_training(rows: Rows, path: Path) -> None:
    """Consensus distance against steps, and workers' loss against bytes; means over the seeds."""
    figure, panels = make_panels(2, 1, 3.3)
    axes = (("step", "distance"), ("bytes_sent", "loss_own"))
    for panel, (x, y) in zip(panels[:, 0], axes, strict=True):
        lines = []
        for number, (name, mine) in enumerate(pick(rows, "training").items()):
            steps = list(dict.fromkeys(r["step"] for r in mine if r["bytes_sent"]))
            at = [[r for r in mine if r["step"] == s] for s in steps]
            ys = [float(np.mean([r[y] for r in group])) for group in at]
            if min(ys) < ROUNDING:  # all workers have the same model
                continue
            colour = colour_of(number + 3)  # black for the first, which is all-reduce
            style = ".-"
            if name.startswith("local SGD"):
                colour = "red"  # the palette has too few colors
                style = ".--"
            panel.plot([group[0][x] for group in at], ys, style, color=colour, lw=1.2, ms=4)
            lines.append(Named(name, colour, ys[-1]))
        plain_log_scale(panel)
        name_lines(panel, lines)
    panels[0, 0].set_ylabel("distance between the workers' models")
    panels[0, 0].set_xlabel("steps", fontsize=FONT - 1)
    panels[1, 0].set_ylabel("test loss of the workers' own models")
    panels[1, 0].set_xlabel("bytes sent per device", fontsize=FONT - 1)
    panels[1, 0].set_xscale("log")
    panels[1, 0].xaxis.set_major_formatter(in_bytes)
    panels[1, 0].xaxis.set_minor_formatter(lambda x, _: "")
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def in_bytes(x: float, _: object) -> str:
    """Formats a tick of an axis in bytes."""
    return format_bytes(x).replace(".00", "")


def _line(panel: Any, rows: Rows, x: str, number: int, name: str) -> Named:
    """Draws at most about 500 points of a curve; a distance of 0 lies just below the panel."""
    kept = rows[:: max(1, len(rows) // 500)]
    distances = [max(r["distance"], 1e-8) for r in kept]
    width = 3.5 if name == "gossip, exact" else 1.4  # CHOCO with int8 lies exactly on this curve
    panel.plot([r[x] for r in kept], distances, colour_of(number), lw=width)
    return Named(name, colour_of(number), distances[-1])
