"""Pictures of the ADMM experiment."""

import itertools
import operator
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from experiments.admm.config import LBFGS
from experiments.legends import legend_below
from jdml.runtime.pictures import FONT, GREY, colour_of, make_panels, plain_log_scale, write_figure

Rows = list[dict[str, Any]]
SHOWN = "rho 10, adaptive"
"""The variant whose residuals are shown, if it was run; otherwise the first."""
LABELED = ("rho 0.1", SHOWN, "rho 1, over-relaxed 1.6", LBFGS, "rho 10")
"""The variants with a color and a label in the picture; the others are gray."""
COLOURS = {name: colour_of(n) for n, name in enumerate(LABELED)}


def unlike(rows: Rows, path: Path) -> None:
    """One panel per problem: each contender's error of the weights."""
    problems = list(dict.fromkeys(r["unlike"] for r in rows))
    figure, grid = make_panels(1, len(problems), 3.0, sharey=True)
    panels = dict(zip(problems, grid[0], strict=True))
    contenders = list(dict.fromkeys(r["contender"] for r in rows))
    runs = itertools.groupby(rows, operator.itemgetter("unlike", "contender"))
    for (problem, contender), run in runs:
        points = np.array([(r["round"], r["error"]) for r in run]).T
        panels[problem].plot(
            *points, color=colour_of(contenders.index(contender)), lw=1.8, label=contender
        )
    for problem, panel in panels.items():
        panel.set_title(problem, fontsize=FONT, loc="left")
        panel.set_yscale("log")
    grid[0, 0].set_ylabel("relative error of the weights")
    grid[0, 1].set_xlabel("rounds")
    legend_below(figure, grid[0, 0].lines, 3)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def residuals(rows: Rows, agree: float, path: Path) -> None:
    """One row per problem: residuals of one variant with their tolerances, and all objectives."""
    problems = list(dict.fromkeys(r["problem"] for r in rows))
    variants = list(dict.fromkeys(r["variant"] for r in rows))
    shown = SHOWN if SHOWN in variants else variants[0]
    figure, panels = make_panels(len(problems), 2, 3.0, sharex=True)
    for problem, (of_residuals, of_errors) in zip(problems, panels, strict=True):
        runs = {
            variant: [r for r in rows if (r["problem"], r["variant"]) == (problem, variant)]
            for variant in variants
        }
        _draw_residuals(of_residuals, runs[shown])
        _draw_errors(of_errors, runs, agree)
        of_residuals.set_title(problem, fontsize=FONT, loc="left")
    for column, side, title in ((0, "left", f"residuals with {shown}"), (1, "right", "errors")):
        panels[-1, column].set_xlabel("rounds")
        lines = {line.get_label(): line for panel in panels[:, column] for line in panel.lines}
        named = [line for label, line in lines.items() if not label.startswith("_")]
        legend_below(figure, named, 2 if side == "right" else 1, side, title)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})


def _draw_residuals(panel: Any, run: Rows) -> None:
    rounds = [r["round"] for r in run]
    for name, colour in (("primal", colour_of(6)), ("dual", colour_of(7))):
        panel.plot(rounds, [r[f"admm_{name}"] for r in run], colour, lw=1.6, label=name)
        bounds = [r[f"admm_{name}_tolerance"] for r in run]
        panel.plot(rounds, bounds, colour, ls=":", label=f"{name} tolerance")
    stop = next((r["round"] for r in run if r["admm_converged"] == 1), None)
    if stop:
        panel.axvline(stop, color=GREY, lw=1, label="stopping test met")
    panel.set(yscale="log", ylim=(1e-9, None), ylabel="residual")


def _draw_errors(panel: Any, runs: dict[str, Rows], agree: float) -> None:
    for variant, run in runs.items():
        errors = np.maximum(np.abs([r["gap"] for r in run]), 1e-16)
        look = {"color": "0.8", "lw": 1, "zorder": 1, "label": "other variants"}
        if variant in COLOURS:
            look = {"color": COLOURS[variant], "lw": 1.8, "label": variant}
        panel.plot([r["round"] for r in run], errors, **look)
    panel.axhline(agree, color=GREY, lw=1, ls="--", label=f"error of {agree:.0e}")
    panel.set(yscale="log", ylim=(3e-17, 10), ylabel="relative error of the objective")


def network(rows: Rows, methods: Sequence[str], path: Path) -> None:
    """Test error against rounds and against the batches that have been read."""
    from matplotlib.patches import Patch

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
            stride = -(-len(xs) // last) if column == "steps" else 1
            thin = slice(stride - 1, None, stride)
            xs, errors = xs[thin], errors[:, thin]
            panel.plot(xs, errors.mean(0), colour_of(number), lw=1.6, label=method)
            panel.fill_between(
                xs, errors.min(0), errors.max(0), color=colour_of(number), alpha=0.15, lw=0
            )
        plain_log_scale(panel)
    panels[0].set_xlim(0, last)
    panels[0].set_xlabel("rounds")
    panels[1].set_xlabel("small batches read by each worker")
    panels[0].set_ylabel("test error, %")
    handles = list(panels[0].lines)
    if (num_runs := len({r["seed"] for r in rows})) > 1:
        handles.append(Patch(color=GREY, alpha=0.25, lw=0, label=f"range of {num_runs} runs"))
    legend_below(figure, handles, 3)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
