"""Draws the validation loss against time for each link."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.time_to_loss.results import TORCH, Result
from jdml.runtime.pictures import FONT, GREY, colour_of, make_panels, write_figure


def draw(
    results: Mapping[str, Result],
    rates: Sequence[str],
    target: float,
    path: Path,
) -> Path:
    """Draws one panel for each rate, with the methods' names in the order of their curves.

    Args:
      results: Results by method.
      rates: Rates in Mbit/s, as the keys of the results.
      target: Validation loss to reach, drawn as a line.
      path: Output file (.png).
    """
    from matplotlib.ticker import LogLocator, NullFormatter

    figure, panels = make_panels(len(rates), 1, max(3.0, 1.2 + 0.2 * len(results)))
    lowest = min(r.final_loss for r in results.values())
    highest = max(loss for r in results.values() for _, loss in r.validation[1:])
    for panel, rate in zip(panels[:, 0], rates, strict=True):
        ends = {}
        for number, (name, r) in enumerate(results.items()):
            seconds = [r.rates[rate].seconds_of(step) for step, _ in r.validation]
            losses = [loss for _, loss in r.validation]
            style = "--" if name.startswith(TORCH) else "-"
            (line,) = panel.plot(seconds, losses, ls=style, color=colour_of(number), label=name)
            ends[line] = seconds[-1]
        panel.axhline(target, color=GREY, linewidth=1, linestyle=":")
        panel.set(xscale="log", xlabel="seconds", ylabel="validation loss, nats per byte")
        panel.set_ylim(lowest - 0.05, min(highest + 0.05, target + 1.0))
        panel.xaxis.set_major_locator(LogLocator(subs=(1, 3)))
        panel.xaxis.set_major_formatter("{x:g}")
        panel.xaxis.set_minor_formatter(NullFormatter())
        panel.set_title(
            f"{rate} Mbit/s; names in the order of the curves", fontsize=FONT, loc="left"
        )
        panel.legend(
            handles=sorted(ends, key=ends.__getitem__),
            loc="upper left",
            bbox_to_anchor=(1, 1),
            fontsize=FONT - 1,
            frameon=False,
            labelcolor="linecolor",
        )
    path.parent.mkdir(parents=True, exist_ok=True)
    write_figure(figure, path, dpi=120)
    return path
