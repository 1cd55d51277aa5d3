"""Solvers on a single worker: first- and second-order, primal and dual methods on one problem.

python experiments/one_worker/run.py --help
"""

import runpy
from functools import partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
from rich.table import Table

from experiments.float64 import avoid_tpus
from experiments.hosts import require_one_host
from experiments.linear.data import DATA
from experiments.linear.measure import counts_of
from experiments.one_worker.config import Config
from experiments.one_worker.methods import FAMILIES, Entry
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table
from jdml.models.linear import LinearProblem, l2, logistic
from jdml.optimize import newton_cholesky, solve
from jdml.runtime.pictures import FONT, colour_of, make_panels, write_figure

Row = dict[str, Any]
LEVELS = (1e-2, 1e-4, 1e-8)
"""Relative distances from the minimum that the table contains."""


def main(config: Config) -> None:
    """Runs every method; writes a table and a picture."""
    require_one_host("has a single worker", instead="admm")
    console = make_console()
    avoid_tpus(console)
    console.print(f"Logistic regression on {config.data}, with one worker")
    with jax.enable_x64(True):
        x, y = DATA[config.data].load()
        problem = LinearProblem(x, y, logistic(), l2(config.strength))
        least = solve(problem, newton_cholesky(), 1e-14, 100, progress=False).value
        entries = {n: e for family in FAMILIES.values() for n, e in family.items()}
        rows: list[Row] = []
        for name in track(config.methods, "minimizing", console):
            entry = entries[name]
            runs = [follow(config, problem, least, name, entry, rate) for rate in entry.rates]
            rows += min(runs, key=rank)
    show(console, table := table_of(config, rows))
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "one_worker.png": partial(plot, config, rows),
    }
    write_results(config.out, [table], files, console)


def follow(
    config: Config,
    problem: LinearProblem,
    least: float,
    name: str,
    entry: Entry,
    rate: float | None,
) -> list[Row]:
    """Passes and distance from the minimum, until it is small enough or passes run out."""
    n = problem.num_samples
    method = entry.make(config.seed, n, rate)
    per_step = entry.passes(n) if entry.passes else 1.0  # steps that are counted take at least one
    every = max(1, round(0.25 / per_step))
    found = solve(
        problem, method, 0.0, int(config.passes / per_step), check_every=every, progress=False
    )
    gaps = found.history.values / least - 1
    near = np.flatnonzero(gaps <= config.accuracy)
    gaps = gaps[: near[0] + 1] if near.size else gaps
    passes = per_step * found.history.steps[: len(gaps)]
    if entry.passes is None:
        counts = counts_of(problem, method, len(gaps) - 1)
        # A pass consists of a product with X and one with its transpose.
        products = [(c["margins"] + c["parameters"]) / 2 for c in counts]
        passes = np.concatenate([[0.0], np.cumsum(products)])
    return [
        {"method": name, "rate": rate, "passes": float(p), "gap": float(gap)}
        for p, gap in zip(passes, gaps, strict=True)
        if p <= config.passes
    ]


def passes_to(rows: list[Row], name: str, level: float) -> float:
    """Passes after which the distance is first at most ``level``; NaN if it never is."""
    there = (row["passes"] for row in rows if row["method"] == name and row["gap"] <= level)
    return next(there, float("nan"))


def rank(run: list[Row]) -> list[float]:
    """Orders the runs of a method by the passes to each level, finest first, then by the end."""
    needed = [passes_to(run, run[0]["method"], level) for level in sorted(LEVELS)]
    return np.nan_to_num([*needed, run[-1]["gap"]], nan=np.inf).tolist()


def table_of(config: Config, rows: list[Row]) -> Table:
    """One line per method, with the passes to each level."""
    levels = [level for level in LEVELS if level >= config.accuracy]  # runs end at that accuracy
    rates = {row["method"]: row["rate"] for row in rows}
    table = make_table(
        "Passes over the data until the objective has a given relative error",
        ["method"],
        ["best\nlearning\nrate", *(f"error {level:.0e}" for level in levels)],
        f"–: not within {config.passes:g} passes.",
    )
    for name in config.methods:
        needed = [passes_to(rows, name, level) for level in levels]
        rate = f"{rates[name]:g}" if rates[name] else ""
        table.add_row(name, rate, *("–" if np.isnan(p) else f"{p:.1f}" for p in needed))
    return table


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """One panel per family, with its methods in color and the others in gray."""
    figure, panels = make_panels(2, 2, 3.0, sharex=True, sharey=True)
    curves = {
        name: np.array([(r["passes"], r["gap"]) for r in rows if r["method"] == name]).T
        for name in config.methods
    }
    for panel, (title, family) in zip(panels.flat, FAMILIES.items(), strict=True):
        for name, (passes, gaps) in curves.items():
            if name not in family:
                panel.plot(passes, np.maximum(gaps, config.accuracy / 10), color="0.88", lw=1)
        for number, name in enumerate(name for name in family if name in curves):
            passes, gaps = curves[name]
            panel.plot(
                passes, np.maximum(gaps, config.accuracy / 10), colour_of(number), lw=2, label=name
            )
        panel.set_title(title, fontsize=FONT, loc="left")
        panel.set_yscale("log")
        panel.set_ylim(config.accuracy / 2, 10)
        if panel.get_legend_handles_labels()[0]:
            panel.legend(
                fontsize=FONT - 1, loc="upper right", labelcolor="linecolor", handlelength=1,
                borderpad=0.2, labelspacing=0.2, frameon=False,
            )  # fmt: skip
    figure.supxlabel("passes over the data", fontsize=FONT)
    figure.supylabel("relative distance of the objective from the minimum", fontsize=FONT)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
