"""Pictures of the sampling experiment."""

from pathlib import Path
from typing import Any

import numpy as np

from experiments.sampling.config import Config
from jdml.partition import contiguous, contiguous_features, label_skew, shuffle_split
from jdml.runtime.pictures import FONT, Named, colour_of, make_panels, name_lines, write_figure

Rows = list[dict[str, Any]]
SHOWN = 150
"""Number of samples in the picture of the data."""


def owners(num_features: int, digits: np.ndarray, config: Config) -> dict[str, np.ndarray]:
    """The worker of each entry of the data, for each way to divide it, ``[samples, features]``."""
    n, workers = len(digits), config.workers
    found = {}
    for name, parts in {
        "at random": shuffle_split(n, workers, config.seed),
        "by digit": contiguous(n, workers),
        "digits unevenly": label_skew(digits, workers, 0.3, config.seed),
    }.items():
        table = np.zeros((n, num_features), int)
        for worker, samples in enumerate(parts):
            table[samples] = worker
        found[name] = table
    table = np.zeros((n, num_features), int)
    for worker, columns in enumerate(contiguous_features(num_features, workers)):
        table[:, columns] = worker
    return found | {"by feature": table}


def divisions(num_features: int, digits: np.ndarray, config: Config, path: Path) -> None:
    """Draws the data, sorted by digit, with one color per worker."""
    figure, panels = make_panels(1, 4, 3.4, sharey=True)
    shown = np.linspace(0, len(digits) - 1, SHOWN).astype(int)
    middles = [np.mean(np.flatnonzero(digits[shown] == digit)) for digit in range(10)]
    for panel, (name, table) in zip(
        panels[0], owners(num_features, digits, config).items(), strict=True
    ):
        panel.imshow(
            table[shown] % 10, cmap="tab10", vmin=0, vmax=9, aspect="auto", interpolation="nearest"
        )
        panel.set_title(name, fontsize=FONT)
        panel.set_xticks([])
        panel.set_xlabel("features", fontsize=FONT - 1)
        panel.grid(False)
    panels[0][0].set_yticks(middles, [str(digit) for digit in range(10)])
    panels[0][0].set_ylabel("samples, by digit", fontsize=FONT)
    figure.suptitle("Parts of the data: one color per worker", fontsize=FONT)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


PANELS = {
    "order": ("one worker, four orders", "epochs", "relative error of the objective"),
    "division": (
        "several workers, three divisions",
        "exchanges",
        "relative error of the objective",
    ),
    "source": ("stored and fresh samples", "steps", "loss"),
}
"""For each part: its title, the unit of its length, and what it measures."""


def curves(rows: Rows, path: Path) -> None:
    """One panel for each part."""
    from matplotlib.ticker import MaxNLocator

    figure, panels = make_panels(len(PANELS), 1, 2.5)
    for panel, (part, (title, x, y)) in zip(panels[:, 0], PANELS.items(), strict=True):
        mine = [row for row in rows if row["part"] == part]
        lines = []
        if part != "source":
            panel.set_yscale("log")
        for number, name in enumerate(dict.fromkeys(row["name"] for row in mine)):
            run = [row for row in mine if row["name"] == name]
            colour = colour_of(number)
            if len(run) == 1:
                panel.axhline(run[0]["value"], color=colour, ls="--", lw=1)
            else:
                panel.plot([r["at"] for r in run], [r["value"] for r in run], colour, lw=1.8)
            lines.append(Named(name, colour, run[-1]["value"]))
        panel.set_title(title, fontsize=FONT, loc="left")
        panel.set_xlabel(x, fontsize=FONT - 1)
        panel.xaxis.set_major_locator(MaxNLocator(6, integer=True))
        panel.set_ylabel(y, fontsize=FONT - 1)
        name_lines(panel, lines)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
