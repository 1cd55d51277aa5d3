"""Plots the fastest training method over bandwidth and latency, for ``jdml choose --map``."""

import dataclasses
from pathlib import Path

import numpy as np

from jdml.communicate import Link
from jdml.plan.choose.measured import MEASURED
from jdml.plan.choose.rank import Setting, best, rank

BANDWIDTHS = np.geomspace(1e6, 1e12, 49)  # bytes per second: 8 Mbit/s to 8 Tbit/s
LATENCIES = np.geomspace(1e-6, 1, 25)  # seconds
COLOURS = (
    *("#e8e8e8", "#bbe5ff", "#77aadd", "#c2a5cf", "#44bb99"),
    *("#f5e9a0", "#ffaabb", "#ee8866", "#bbcc33", "#aaaaaa"),
)
"""The color of each method of a task, in the order of ``MEASURED``."""
_LABELLED = np.s_[2::4, 2::7]
"""The grid points that are labeled with their speed-up."""


def draw(setting: Setting, max_loss_gap: float, file: Path) -> None:
    """Colors each network by the method that :func:`~jdml.plan.choose.rank.best` selects for it.

    One panel is for ``max_loss_gap``, the other for twice as much. Numbers give the factor by
    which exact training is slower.

    Args:
      setting: The run; a cross marks its own link.
      max_loss_gap: As for :func:`~jdml.plan.choose.rank.rank`.
      file: The output file; its extension determines the format.
    """
    from matplotlib.colors import ListedColormap
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    methods = MEASURED[setting.task]
    gbits, milliseconds = np.meshgrid(BANDWIDTHS * 8e-9, LATENCIES * 1e3)
    figure = Figure(figsize=(6.4, 7.6), layout="constrained")
    figure.suptitle(
        f"{setting.task}: {setting.workers} workers, {setting.parameters:,} parameters, "
        f"{setting.step_seconds:.3g} s per step\nNumbers: speed-up over exact training",
        fontsize=11,
    )
    shown: set[int] = set()
    panels = figure.subplots(2, 1, sharex=True)
    for panel, gap in zip(panels, (max_loss_gap, 2 * max_loss_gap), strict=True):
        chosen, gain = _table(setting, gap)
        shown |= {int(number) for number in np.unique(chosen)}
        panel.pcolormesh(
            gbits, milliseconds, chosen, cmap=ListedColormap(COLOURS), vmin=-0.5, vmax=9.5
        )
        labelled = (values[_LABELLED].flat for values in (gbits, milliseconds, gain))
        for x, y, factor in zip(*labelled, strict=True):
            digits = 1 if factor < 9.95 else 0
            panel.text(x, y, f"{factor:.{digits}f} ×", ha="center", va="center", fontsize=10)
        link = setting.link.bandwidth * 8e-9, setting.link.latency * 1e3
        (cross,) = panel.plot(*link, "kx", markersize=9, markeredgewidth=2, label="your network")
        panel.set(xscale="log", yscale="log", ylabel="latency, ms")
        panel.set_title(f"loss up to {100 * gap:g} % above exact training's", fontsize=11)
    panels[-1].set_xlabel("bandwidth, Gbit/s")
    patches = [Patch(color=COLOURS[n], label=methods[n].name) for n in sorted(shown)]
    figure.legend(handles=[*patches, cross], loc="outside lower center", ncols=3, frameon=False)
    figure.savefig(file, dpi=110)


def _table(setting: Setting, max_loss_gap: float) -> tuple[np.ndarray, np.ndarray]:
    """Returns the best method's index and its speed-up, both as ``[latencies, bandwidths]``."""
    methods = MEASURED[setting.task]
    chosen = np.zeros((len(LATENCIES), len(BANDWIDTHS)), int)
    gain = np.ones(chosen.shape)
    for i, latency in enumerate(LATENCIES):
        for j, bandwidth in enumerate(BANDWIDTHS):
            link = Link(float(latency), float(bandwidth))
            found = rank(dataclasses.replace(setting, link=link), max_loss_gap)
            taken = best(found)
            chosen[i, j] = methods.index(taken.method)
            exact = next(one for one in found if one.method is methods[0])
            gain[i, j] = exact.seconds / taken.seconds
    return chosen, gain
