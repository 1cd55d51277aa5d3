"""Plots the rounds of causal ring attention, and the work of each device."""

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from jdml.kernels.attention.order import ORDERS, Order, positions
from jdml.runtime.pictures import FONT, WIDTH

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def rounds(axis_size: int, order: Order) -> tuple[np.ndarray, np.ndarray]:
    """The schedule of causal ring attention for 2K chunks of the text.

    Returns:
      int [2K, 2K]: the round in which queries of chunk i are combined with keys of chunk j, or −1;
      and float [K, K]: the number of pairs of chunks that a device (row) computes in a round
      (column), where pairs on the diagonal count half.
    """
    held = np.asarray(positions(2 * axis_size, axis_size, order)).reshape(axis_size, 2)
    device = np.empty(2 * axis_size, int)
    device[held] = np.arange(axis_size)[:, None]
    when = (device[:, None] - device[None, :]) % axis_size
    when[np.triu_indices(2 * axis_size, 1)] = -1
    work = np.zeros((axis_size, axis_size))
    for i, j in zip(*np.nonzero(when >= 0), strict=True):
        work[device[i], when[i, j]] += 0.5 if i == j else 1
    return when, work


def draw_rounds(axis_size: int = 4, file: str | Path | None = None) -> Figure:
    """Plots both orders: the round of each pair of chunks above, and the work of each device below.

    Args:
      axis_size: K, the number of devices, up to about eight.
      file: where to write the plot; the suffix sets the format.
    """
    from matplotlib import colormaps
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH, 5.4), layout="constrained")
    panels = figure.subplots(2, 2, height_ratios=(2.4, 1))
    colours = colormaps["viridis"](np.linspace(0.15, 0.95, axis_size))
    chunks = 2 * axis_size
    for column, order in enumerate(ORDERS):
        when, work = rounds(axis_size, order)  # type: ignore[arg-type]
        held = np.asarray(positions(chunks, axis_size, order))  # type: ignore[arg-type]
        owner = np.argsort(held) // 2
        above, below = panels[:, column]
        image = np.ones((chunks, chunks, 3))
        image[when >= 0] = colours[when[when >= 0], :3]
        above.imshow(image)
        for i, j in zip(*np.nonzero(when >= 0), strict=True):
            dark = when[i, j] < axis_size / 2
            above.text(
                j, i, when[i, j], ha="center", va="center", color="white" if dark else "black"
            )
        above.set_xticks(range(chunks), owner)
        above.set_yticks(range(chunks), owner)
        above.set_xlabel("keys: the device of each chunk")
        above.set_title(order, fontsize=FONT + 1)
        start = np.zeros(axis_size)
        for number in range(axis_size):
            below.barh(
                range(axis_size), work[:, number], left=start, color=colours[number],
                edgecolor="white",
            )  # fmt: skip
            start += work[:, number]
        below.set_yticks(range(axis_size), [f"device {d}" for d in range(axis_size)])
        below.invert_yaxis()
        below.set_xlim(0, 4 * axis_size - 1)
        below.set_xticks(range(0, 4 * axis_size, 2))
        waits = work.max(axis=0).sum()
        below.axvline(waits, color="black", linestyle="--")
        below.set_xlabel(f"pairs of chunks computed\ndashed: all rounds take {waits:g}")
    panels[0, 0].set_ylabel("queries: the device of each chunk")
    figure.suptitle("The round in which two chunks of the text meet", fontsize=FONT + 1)
    if file is not None:
        figure.savefig(file, dpi=120)
    return figure
