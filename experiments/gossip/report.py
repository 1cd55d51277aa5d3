"""Tables and pictures of the gossip experiment."""

from pathlib import Path
from typing import Any

import numpy as np
from rich import box
from rich.table import Table

from experiments.gossip.config import Config
from jdml.communicate.topology import Graph
from jdml.runtime.pictures import FONT, Named, make_panels, name_lines, write_figure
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
    table = Table(
        title=(
            f"Averaging alone, {workers} workers: factor by which the distance shrinks per round, "
            "predicted by the spectral gap and measured"
        ),
        box=box.MARKDOWN,
    )
    table.add_column("graph", no_wrap=True)
    for column in (
        "bytes a round",
        "gap",
        "of rounds",
        "promised",
        "measured",
        f"rounds to {ROUNDING:.0e}",
        "total bytes",
    ):
        table.add_column(column, justify="right")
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
    table = Table(
        title=f"Averaging on the ring, {config.workers} workers, {config.averaging.elements:,} "
        "elements: distance, relative to the first",
        box=box.MARKDOWN,
    )
    table.add_column("", no_wrap=True)
    for column in ("bytes a round", "rounds", "distance", "bytes", "drift of the mean"):
        table.add_column(column, justify="right")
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
    table = Table(
        title=f"Digits, {config.workers} workers, alpha {config.training.alpha}, after "
        f"{config.training.steps} steps: mean of {len(config.seeds)} runs ± deviation",
        box=box.MARKDOWN,
    )
    table.add_column("", no_wrap=True)
    for column in (
        "bytes a step",
        "consensus distance",
        "test loss, own models",
        "test loss, their mean",
        "accuracy in %, own",
        "their mean",
    ):
        table.add_column(column, justify="right")
    for name, mine in pick(rows, "training").items():
        last = [r for r in mine if r["step"] == config.training.steps]
        cells = [f"{np.mean([r['distance'] for r in last]):.3f}"]
        for key, scale, digits in (
            ("loss_own", 1, 3),
            ("loss_mean", 1, 3),
            ("accuracy_own", 100, 1),
            ("accuracy_mean", 100, 1),
        ):
            values = [scale * r[key] for r in last]
            cells.append(f"{np.mean(values):.{digits}f} ± {np.std(values):.{digits}f}")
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
        (by_bytes, compressed, "bytes_sent", "the same against the bytes that a device has sent"),
    ):
        panel.set_title(title, fontsize=FONT, loc="left")
        panel.set_yscale("log")
        panel.set_ylim(1e-7, 2)
        panel.set_xlabel("rounds" if x == "round" else "", fontsize=FONT - 1)
        lines = [_line(panel, mine, x, n, name) for n, (name, mine) in enumerate(part.items())]
        if x == "round":
            panel.set_xscale("symlog", linthresh=1)
            panel.set_xlim(left=0)
            panel.xaxis.set_major_formatter(lambda x, _: f"{x:,.0f}")
        else:
            panel.set_xscale("log")
            panel.xaxis.set_major_formatter(in_bytes)
        name_lines(panel, lines)
    figure.supylabel("distance between the workers, relative to the first", fontsize=FONT)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def plot_training(rows: Rows, path: Path) -> None:
    """Consensus distance against steps, and workers' loss against bytes; means over the seeds."""
    from matplotlib.ticker import FixedLocator, NullLocator

    figure, panels = make_panels(2, 1, 3.3)
    axes = (("step", "distance"), ("bytes_sent", "loss_own"))
    for panel, (x, y) in zip(panels[:, 0], axes, strict=True):
        panel.set_yscale("log")
        lines = []
        for number, (name, mine) in enumerate(pick(rows, "training").items()):
            steps = list(dict.fromkeys(r["step"] for r in mine))[1:]
            at = [[r for r in mine if r["step"] == s] for s in steps]
            ys = [float(np.mean([r[y] for r in group])) for group in at]
            if min(ys) < ROUNDING:  # all workers have the same model
                continue
            colour = "black" if name == "all-reduce" else f"C{number}"
            panel.plot([group[0][x] for group in at], ys, ".-", color=colour, lw=1.2, ms=4)
            lines.append(Named(name, colour, ys[-1]))
        panel.yaxis.set_major_locator(FixedLocator([0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2]))
        panel.yaxis.set_major_formatter(lambda y, _: f"{y:g}")
        panel.yaxis.set_minor_locator(NullLocator())
        name_lines(panel, lines)
    panels[0, 0].set_title("distance between the workers' models", fontsize=FONT, loc="left")
    panels[0, 0].set_xlabel("steps", fontsize=FONT - 1)
    panels[1, 0].set_title("test loss of the workers' own models", fontsize=FONT, loc="left")
    panels[1, 0].set_xlabel("bytes that each device has sent", fontsize=FONT - 1)
    panels[1, 0].set_xscale("log")
    panels[1, 0].xaxis.set_major_formatter(in_bytes)
    panels[1, 0].xaxis.set_minor_formatter(lambda x, _: "")
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def in_bytes(x: float, _: object) -> str:
    """Formats a tick of an axis in bytes."""
    return format_bytes(x).replace(".00", "")


def _line(panel: Any, rows: Rows, x: str, number: int, name: str) -> Named:
    """Draws at most about 500 points of a curve, without those at the rounding error."""
    kept = [r for r in rows[:: max(1, len(rows) // 500)] if r["distance"] > 0]
    colour = f"C{number}"
    panel.plot([r[x] for r in kept], [r["distance"] for r in kept], colour, lw=1.4)
    return Named(name, colour, kept[-1]["distance"])
