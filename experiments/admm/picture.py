"""Pictures of the ADMM experiment."""

import itertools
import operator
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jdml.runtime.pictures import FONT, make_panels, write_figure

Rows = list[dict[str, Any]]
SHOWN = "rho 10, adaptive"
"""The variant whose residuals are shown, if it was run; otherwise the first."""
COLOURS = {"rho 0.1": "C0", "rho 1": "C2", "rho 10": "C3", SHOWN: "C1"}
"""Colors of the variants with labels in the picture; the others are gray."""


def unlike(rows: Rows, path: Path) -> None:
    """One panel per problem: each contender's error of the weights."""
    problems = list(dict.fromkeys(r["unlike"] for r in rows))
    figure, grid = make_panels(1, len(problems), 3.0, sharey=True)
    panels = dict(zip(problems, grid[0], strict=True))
    runs = itertools.groupby(rows, operator.itemgetter("unlike", "contender"))
    for (problem, contender), run in runs:
        points = np.array([(r["round"], r["error"]) for r in run]).T
        panels[problem].plot(*points, lw=1.8, label=contender)
    for problem, panel in panels.items():
        panel.set_title(problem, fontsize=FONT, loc="left")
        panel.set_yscale("log")
    grid[0, 0].set_ylabel("relative error of the weights")
    grid[0, 1].set_xlabel("rounds")
    look = {"fontsize": FONT - 2, "frameon": False, "labelcolor": "linecolor", "handlelength": 1}
    lines, labels = grid[0, 0].get_legend_handles_labels()
    figure.legend(lines, labels, loc="outside lower center", ncols=len(lines), **look)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def residuals(rows: Rows, agree: float, path: Path) -> None:
    """One row per problem: residuals of one variant with their tolerances, and all objectives."""
    problems = list(dict.fromkeys(r["problem"] for r in rows))
    variants = list(dict.fromkeys(r["variant"] for r in rows))
    shown = SHOWN if SHOWN in variants else variants[0]
    figure, panels = make_panels(len(problems), 2, 3.0, sharex=True)
    for problem, (of_residuals, of_gap) in zip(problems, panels, strict=True):
        mine = [r for r in rows if (r["problem"], r["variant"]) == (problem, shown)]
        rounds = [r["round"] for r in mine]
        for name, colour in (("primal", "C0"), ("dual", "C4")):
            values = [r[f"admm_{name}"] for r in mine]
            of_residuals.plot(rounds, values, colour, lw=1.6, label=f"{name} residual")
            bounds = [r[f"admm_{name}_tolerance"] for r in mine]
            of_residuals.plot(rounds, bounds, colour, ls=":", label="its tolerance")
        stop = next((r["round"] for r in mine if r["admm_converged"] == 1), None)
        if stop:
            of_residuals.axvline(stop, color="0.4", lw=1)
            of_residuals.annotate(
                f"stops in\nround {stop}", (stop, 0.03), (4, 0), fontsize=FONT - 2,
                xycoords=("data", "axes fraction"), textcoords="offset points",
            )  # fmt: skip
        of_residuals.set_title(f"{problem}: {shown}", fontsize=FONT, loc="left")
        of_residuals.set_yscale("log")
        of_residuals.set_ylim(bottom=1e-9)
        for variant in sorted(variants, key=lambda name: name in COLOURS):
            mine = [r for r in rows if (r["problem"], r["variant"]) == (problem, variant)]
            gaps = np.maximum(np.abs([r["gap"] for r in mine]), 1e-16)
            named = variant in COLOURS
            of_gap.plot(
                [r["round"] for r in mine], gaps, color=COLOURS.get(variant, "0.8"),
                lw=1.8 if named else 1, label=variant if named else None,
            )  # fmt: skip
        of_gap.axhline(agree, color="0.4", lw=1, ls="--")
        of_gap.set_yscale("log")
        of_gap.set_ylim(3e-17, 10)
        of_gap.set_title("relative error of the objective", fontsize=FONT, loc="left")
    look = {"fontsize": FONT - 2, "frameon": False, "labelcolor": "linecolor", "handlelength": 1.2}
    panels[0, 0].legend(loc="upper right", **look)
    panels[-1, 1].legend(loc="upper right", bbox_to_anchor=(1, 0.58), **look)
    figure.supxlabel("rounds", fontsize=FONT)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def network(rows: Rows, methods: Sequence[str], path: Path) -> None:
    """Test error against rounds and against steps."""
    from matplotlib.ticker import FixedLocator, NullLocator

    figure, grid = make_panels(1, 2, 3.2, sharey=True)
    panels = grid[0]
    last = max(r["round"] for r in rows if r["method"] == methods[0])
    for column, panel in zip(("round", "steps"), panels, strict=True):
        for number, method in enumerate(methods):
            mine = [r for r in rows if r["method"] == method]
            seeds = dict.fromkeys(r["seed"] for r in mine)
            xs = list(dict.fromkeys(r[column] for r in mine))
            errors = np.array(
                [[100 * (1 - r["accuracy"]) for r in mine if r["seed"] == s] for s in seeds]
            )
            # Keeps the same number of points of each curve, because synchronous SGD has one for
            # every step.
            thin = slice(None, None, -(-len(xs) // last) if column == "steps" else 1)
            xs, errors = xs[thin], errors[:, thin]
            panel.plot(xs, errors.mean(0), f"C{number}", lw=1.6, label=method)
            panel.fill_between(
                xs, errors.min(0), errors.max(0), color=f"C{number}", alpha=0.15, lw=0
            )
        panel.set_yscale("log")
        panel.yaxis.set_major_locator(FixedLocator([1, 2, 5, 10, 20, 50]))
        panel.yaxis.set_major_formatter(lambda y, _: f"{y:g}")
        panel.yaxis.set_minor_locator(NullLocator())
    panels[0].set_xlim(0, last)
    panels[0].set_xlabel("rounds")
    panels[1].set_xlabel("steps of each worker")
    panels[0].set_ylabel("test error, %")
    panels[0].legend(fontsize=FONT - 1, frameon=False, labelcolor="linecolor", handlelength=1)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
