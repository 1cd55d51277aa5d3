"""Plots a communication graph, with the weights of its edges."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from jdml.communicate.topology.graph import Graph, Matrix
from jdml.runtime.pictures import FONT, colour_of

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_MOST_LABELS = 40
"""If a graph has more edges than this, their weights are not printed."""
_MARGIN = 0.4
"""Margin around the workers for curved edges and labels; neighbors in a grid are 1 apart."""


def draw(graph: Graph, file: str | Path | None = None) -> Figure:
    """Plots a graph; if it changes from round to round, with a panel for each round.

    The width of a line shows its weight, which is also printed if the weights differ. Arrows point
    from sender to receiver; lines without arrows are bidirectional. Below the number of a worker is
    its weight for itself.

    Args:
      graph: The graph; the plot is legible for up to about a hundred workers.
      file: Where to write the plot; the suffix sets the format (``.png``, ``.svg``, ``.pdf``).
    """
    from matplotlib.figure import Figure

    columns = min(graph.period, 2)
    rows = -(-graph.period // columns)
    width = 4.8 if graph.period == 1 else 3.2
    x_extent, y_extent = np.ptp(_places(graph), axis=0) + 2 * _MARGIN
    height = width * min(y_extent / x_extent, 1.0)
    figure = Figure(figsize=(width * columns, (height + 0.4) * rows + 0.3), layout="constrained")
    for number in range(graph.period):
        panel = figure.add_subplot(rows, columns, number + 1)
        panel.set_axis_off()
        _panel(panel, graph, graph.at(number))
        if graph.period > 1:
            panel.set_title(f"round {number}", fontsize=FONT)
    suffix = f" over {graph.period} rounds" if graph.period > 1 else ""
    figure.suptitle(
        f"{graph.name}: spectral gap {graph.spectral_gap:.3g}{suffix}", fontsize=FONT + 1
    )
    if file is not None:
        figure.savefig(file, dpi=150, bbox_inches="tight")
    return figure


def _panel(panel: Axes, graph: Graph, matrix: Matrix) -> None:
    """Draws the edges, workers and caption for one round's matrix of weights."""
    places = _places(graph)
    links = _links(matrix)
    label = functools.partial(panel.text, fontsize=FONT - 2, ha="center", va="center")
    weights = [w for _, _, w, _ in links]
    equal_edge_weights = bool(links) and max(weights) - min(weights) < 1e-9
    for i, j, weight, is_bidirectional in links:
        (x, y), (u, v) = places[i], places[j]
        distance = float(np.hypot(u - x, v - y))
        # Wrap-around edges of a grid are bent by a fixed height, so that they run between the rows.
        bend = 0.56 / distance if len(graph.shape) > 1 and distance > 1.01 else 0.0
        if not is_bidirectional:
            bend = bend or 0.12  # two opposite arrows would overlap
        panel.annotate(
            "",
            xy=(u, v),
            xytext=(x, y),
            arrowprops={
                "arrowstyle": "-" if is_bidirectional else "-|>",
                "connectionstyle": f"arc3,rad={bend}",
                "linewidth": 0.4 + 2.6 * weight / max(weights),
                "color": colour_of(0),
                "alpha": 0.6,
                "shrinkA": 9,
                "shrinkB": 9,
            },
        )
        if not equal_edge_weights and len(links) <= _MOST_LABELS:
            # The middle of the bent line, for matplotlib's connection style arc3.
            midpoint = (
                0.5 * (x + u) + 0.25 * bend * 2 * (v - y),
                0.5 * (y + v) - 0.5 * bend * (u - x),
            )
            box = {"boxstyle": "round,pad=0.1", "facecolor": "white", "edgecolor": "none"}
            label(*midpoint, f"{weight:.2g}", bbox=box)
    self_weights = np.diag(matrix)
    equal_self_weights = np.ptp(self_weights) < 1e-9
    for i, (x, y) in enumerate(places):
        panel.scatter([x], [y], s=230, color="white", edgecolors=colour_of(0), zorder=3)
        label(x, y, str(i), fontsize=FONT - 1, zorder=4)
        if not equal_self_weights:
            outside = (x, y - 0.22) if len(graph.shape) > 1 else (1.2 * x, 1.2 * y)
            label(*outside, f"{self_weights[i]:.2g}")
    captions = [f"weight of an edge {weights[0]:.3g}"] if equal_edge_weights else []
    captions += [f"self-weight {self_weights[0]:.3g}"] if equal_self_weights else []
    label(0.5, 0.0, ", ".join(captions), fontsize=FONT - 1, va="top", transform=panel.transAxes)
    panel.set_aspect("equal")
    low, high = np.min(places, axis=0) - _MARGIN, np.max(places, axis=0) + _MARGIN
    panel.set(xlim=(low[0], high[0]), ylim=(low[1], high[1]))


def _places(graph: Graph) -> list[tuple[float, float]]:
    """The position of each worker; worker 0 is on top of a circle or in the corner of a grid."""
    if len(graph.shape) > 1:
        cells = (np.unravel_index(i, graph.shape) for i in range(graph.num_workers))
        return [(float(cell[-1]), -float(cell[-2])) for cell in cells]
    if graph.num_workers == 1:
        return [(0.0, 0.0)]
    angles = np.pi / 2 - 2 * np.pi * np.arange(graph.num_workers) / graph.num_workers
    return [(float(np.cos(a)), float(np.sin(a))) for a in angles]


def _links(matrix: Matrix) -> list[tuple[int, int, float, bool]]:
    """The edges as ``(source, target, weight, whether both directions have equal weights)``."""
    links = []
    for target, source in np.argwhere(matrix):
        if target == source:
            continue
        both = bool(np.isclose(matrix[target, source], matrix[source, target]))
        if not both or source < target:
            links.append((int(source), int(target), float(matrix[target, source]), both))
    return links
