"""The table and the picture of the random-partition experiment."""

import statistics
from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from experiments.random_partition.config import Config
from experiments.tables import make_table
from jdml.partition.subnets import num_kept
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

Row = dict[str, Any]


def best(rows: list[Row], division: str) -> list[Row]:
    """The rows with the learning rate that has the lowest mean loss at the end."""
    mine = [r for r in rows if r["division"] == division]
    end = max(r["step"] for r in mine)

    def mean_loss(rate: float) -> float:
        losses = [r["loss"] for r in mine if (r["learning_rate"], r["step"]) == (rate, end)]
        return float(np.nan_to_num(np.mean(losses), nan=np.inf))

    rate = min({r["learning_rate"] for r in mine}, key=mean_loss)
    return [r for r in mine if r["learning_rate"] == rate]


def share_of_edges(config: Config, division: str) -> float:
    """Fraction of the connections between hidden layers that one device has."""
    if division == "one device" or division.startswith("local SGD"):
        return 1.0
    if division == "by layer":
        return 1 / config.stages
    if "backbone" not in division:
        return 1 / config.workers
    share = float(division.rpartition(" ")[2].rstrip("%")) / 100
    return (sum(num_kept(config.width, config.workers, share)) / config.width) ** 2


def table(config: Config, rows: list[Row]) -> Table:
    """Test loss, error and bytes of each partitioning with its best learning rate."""
    several = len(config.seeds) > 1
    found = make_table(
        f"After {config.steps} steps, "
        + (f"mean (and range) of {len(config.seeds)} runs" if several else "one run"),
        ["division"],
        [
            "best\nlearning\nrate",
            "hidden\nweights on\na device",
            "sent per\nstep and\ndevice",
            "test loss",
            "test\nerror",
        ],
    )
    for name in dict.fromkeys(r["division"] for r in rows):
        last = [r for r in best(rows, name) if r["step"] == config.steps]
        losses = [r["loss"] for r in last]
        found.add_row(
            name,
            f"{last[0]['learning_rate']:g}",
            f"{share_of_edges(config, name):.1%}",
            format_bytes(round(last[0]["bytes_sent"] / config.steps)),
            f"{statistics.mean(losses):.3f}"
            + f" ({min(losses):.3f} to {max(losses):.3f})" * several,
            f"{statistics.mean(r['error'] for r in last):.1%}",
        )
    return found


def mean_curve(rows: list[Row], division: str) -> dict[int, float]:
    """``step -> mean test loss`` at the best learning rate."""
    losses: dict[int, list[float]] = {}
    for row in best(rows, division):
        losses.setdefault(row["step"], []).append(row["loss"])
    return {step: statistics.mean(of_seeds) for step, of_seeds in losses.items()}


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """Loss against steps, and final loss against bytes per step."""
    figure, panels = make_panels(2, 1, 3.0)
    by_step, by_bytes = panels[:, 0]
    plot_curves(by_step, rows)
    plot_final_losses(by_bytes, config, rows)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def plot_curves(panel: Any, rows: list[Row]) -> None:
    """The random partitionings, one device, and local SGD with its longest period."""
    from matplotlib import colormaps

    names = list(dict.fromkeys(r["division"] for r in rows))
    at_random = [name for name in names if "backbone" in name]
    colors: dict[str, Any] = {"one device": colour_of(1)}
    for name, shade in zip(at_random, np.linspace(0, 0.7, len(at_random)), strict=True):
        colors[name] = colormaps["viridis"](shade)
    baselines = [name for name in names if name.startswith("local SGD")]
    if baselines:
        colors[baselines[0]] = colour_of(3)
    lines = []
    for name, color in colors.items():
        curve = mean_curve(rows, name)
        panel.plot(list(curve), list(curve.values()), color=color, lw=1.8, marker=".")
        lines.append(Named(name.removeprefix("at random, "), color, curve[max(curve)]))
    plain_log_scale(panel)
    panel.margins(y=0.15)
    panel.set_ylabel("test loss")
    panel.set_xlabel("steps", fontsize=FONT - 1)
    name_lines(panel, lines)


def plot_final_losses(panel: Any, config: Config, rows: list[Row]) -> None:
    """A line for each kind of partitioning, with a point for each backbone or period."""
    sent = {r["division"]: r["bytes_sent"] / r["step"] for r in rows}
    color_numbers = {"at random": 0, "local SGD": 3, "by tensor": 1, "by layer": 2}
    for kind, number in color_numbers.items():
        names = sorted((name for name in sent if name.startswith(kind)), key=sent.__getitem__)
        kilobytes = [sent[name] / 1e3 for name in names]
        losses = [mean_curve(rows, name)[config.steps] for name in names]
        if names:
            panel.plot(kilobytes, losses, "o-", color=colour_of(number), lw=1.8, label=kind)
    plain_log_scale(panel)
    panel.margins(y=0.15)
    panel.set_ylabel(f"test loss after {config.steps} steps")
    panel.set_xlabel("kB sent per step and device", fontsize=FONT - 1)
    panel.legend(fontsize=FONT - 1, frameon=False, labelcolor="linecolor")
