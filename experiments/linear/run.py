"""Compares every method and partitioning for two logistic regressions: rounds, bytes, time.

python experiments/linear/run.py --help
"""

import itertools
import runpy
from functools import partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
from rich.console import Console
from rich.table import Table

from experiments.float64 import avoid_tpus
from experiments.hosts import require_one_host
from experiments.linear.config import Config
from experiments.linear.data import DATA
from experiments.linear.measure import Bench, Result
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table
from jdml.models.linear import LinearProblem, l2, logistic
from jdml.optimize import newton_cholesky, solve
from jdml.partition import (
    Choice,
    balanced_features,
    choose_partition,
    contiguous_features,
    nonzeros_of_columns,
)
from jdml.runtime.pictures import FONT, make_panels, write_figure
from jdml.runtime.storage import replace_text
from jdml.train.monitor.progress import format_bytes

Row = dict[str, Any]
POINTS = 200
"""Maximum number of points to store for a curve."""


def main(config: Config) -> None:
    """Writes all tables and a picture."""
    require_one_host("times solvers in one process", instead="admm")
    jax.config.update("jax_num_cpu_devices", config.workers)
    console = make_console()
    avoid_tpus(console)
    console.print(f"Logistic regression on {config.workers} workers")
    rows, choices, refused = fill(config, console)
    write_report(config, rows, choices, refused, console)


def fill(config: Config, console: Console) -> tuple[list[Row], dict[str, Choice], list[str]]:
    """Rows of all supported cases, the results of ``choose_partition``, and all errors."""
    rows: list[Row] = []
    choices: dict[str, Choice] = {}
    refused: list[str] = []
    with jax.enable_x64(True):
        for name in config.data:
            x, y = (part[:: config.shrink] for part in DATA[name].load())
            choices[name] = choose_partition(*x.shape, np.count_nonzero(dense(x)), config.workers)
            problem = LinearProblem(x, y, logistic(), l2(DATA[name].strength))
            least = solve(problem, newton_cholesky(), 1e-13, 100, progress=False).value
            bench = Bench(problem, x, least, config.accuracy, config.max_rounds, config.max_seconds)
            divisions = [d for d in choices[name].candidates if d.by in config.divisions]
            runs = itertools.product(divisions, config.methods)
            for division, method in track(
                runs, f"solving {name}", console, lambda x: f"by {x[0].by}: {x[1]}"
            ):
                try:
                    found = bench.measure(division.grid, method)
                except ValueError as error:
                    refused.append(f"{name}, by {division.by}: {error}")
                    continue
                rows.append(row_of(name, division.by, division.grid, method, found))
    return rows, choices, refused


def dense(x: Any) -> np.ndarray:
    return x if isinstance(x, np.ndarray) else x.toarray()


def row_of(data: str, by: str, grid: tuple[int, int], method: str, found: Result) -> Row:
    """A row with a curve of at most ``POINTS`` points."""
    kept = np.unique(np.geomspace(1, found.rounds + 1, POINTS).astype(int)) - 1
    return {
        "data": data,
        "by": by,
        "grid": grid,
        "method": method,
        "rounds": found.rounds,
        "converged": found.converged,
        "bytes": int(found.sent[-1]),
        "seconds": found.seconds,
        "compile_seconds": found.compile_seconds,
        "curve_bytes": found.sent[kept].tolist(),
        "curve_gap": found.gaps[kept].tolist(),
    }


def write_report(
    config: Config,
    rows: list[Row],
    choices: dict[str, Choice],
    refused: list[str],
    console: Console,
) -> None:
    """Writes ``metrics.jsonl``, ``summary.txt`` (also printed), ``refused.txt``, ``linear.png``."""
    tables: list[Table | str] = []
    for name in config.data:
        choice = choices[name]
        tables += table_of(config, name, rows), prediction_of(name, rows, choice)
        tables.append(balance_of(name, choice))
    show(console, *tables)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "refused.txt": lambda path: replace_text(path, "".join(line + "\n" for line in refused)),
        "linear.png": partial(plot, config, rows),
    }
    write_results(config.out, tables, files, console)


def table_of(config: Config, name: str, rows: list[Row]) -> Table:
    """One line per method, with three columns per partitioning."""
    mine = [row for row in rows if row["data"] == name]
    grids = {row["by"]: row["grid"] for row in mine}
    headings = []
    for by, (s, f) in grids.items():
        headings += [f"by {by}\n{s} × {f}\nrounds", "kB", "ms"]
    table = make_table(
        f"{name}: until the objective is within {config.accuracy:g} of the minimum, relative",
        ["method"],
        headings,
        "Grids are parts of the samples × parts of the features. kB: sent by a worker. ms: time "
        "of all workers' work on one device. >: stopped early. –: the method does not support "
        "this division; refused.txt says why.",
    )
    for method in config.methods:
        own = {row["by"]: row for row in mine if row["method"] == method}
        if not own:
            continue
        cells = []
        for by in grids:
            if by not in own:
                cells += ["–", "", ""]
                continue
            row = own[by]
            rounds = f"{row['rounds']:,}" if row["converged"] else f"> {row['rounds']:,}"
            cells += [rounds, f"{row['bytes'] / 1e3:,.1f}", f"{1e3 * row['seconds']:,.0f}"]
        table.add_row(method, *cells)
    return table


def prediction_of(name: str, rows: list[Row], choice: Choice) -> Table:
    """Compares the bytes that ``choose_partition`` predicts with those that the methods sent."""
    mine = [row for row in rows if row["data"] == name and row["converged"]]
    by_method: dict[str, dict[str, int]] = {}
    for row in mine:
        by_method.setdefault(row["method"], {})[row["by"]] = row["bytes"]
    of_all = {m: sent for m, sent in by_method.items() if len(sent) == len(choice.candidates)}
    as_chosen = [m for m, sent in of_all.items() if min(sent, key=sent.__getitem__) == choice.by]
    notes = f"choose_partition divides by {choice.by}."
    if of_all:
        notes += (
            " Among the methods that converged with every division, that is the cheapest division "
            f"for {len(as_chosen)} of {len(of_all)}."
        )
    table = make_table(
        f"{name}: bytes that a worker sends, as predicted by choose_partition and as measured",
        ["division"],
        [
            "predicted\nper pass",
            "per round of\ngradient descent",
            "whole run of the\ncheapest method",
            "cheapest\nmethod",
        ],
        notes,
    )
    for division in choice.candidates:
        here = {row["method"]: row for row in mine if row["by"] == division.by}
        if not here:
            continue
        best = min(here.values(), key=lambda row: row["bytes"])
        descent = here.get("gradient descent")
        s, f = division.grid
        table.add_row(
            f"by {division.by}, {s} × {f}",
            f"{division.sent_bytes:,}",
            f"{descent['bytes'] / descent['rounds']:,.0f}" if descent else "–",
            f"{best['bytes']:,}",
            best["method"],
        )
    return table


def balance_of(name: str, choice: Choice) -> str:
    """Non-zeros of the largest part of the columns, for consecutive and for balanced parts."""
    x, _ = DATA[name].load()
    workers = next(c.grid[1] for c in choice.candidates if c.by == "feature")
    nonzeros = nonzeros_of_columns(x)
    fullest = [
        max(int(nonzeros[part].sum()) for part in parts)
        for parts in (
            contiguous_features(len(nonzeros), workers),
            balanced_features(nonzeros, workers),
        )
    ]
    return (
        f"{name} has {nonzeros.sum():,} non-zeros. Divided by feature, the fullest of {workers} "
        f"workers holds {fullest[0]:,} with consecutive columns, and {fullest[1]:,} with balanced "
        "ones."
    )


LOOKS = {"sample": ("o", "C0"), "both": ("^", "C2"), "feature": ("s", "C1")}
"""Marker and color of each partitioning."""


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """Bytes until the end: a panel per data set, a line per method, a mark per partitioning."""
    from matplotlib.lines import Line2D

    names = [m for m in config.methods if any(row["method"] == m for row in rows)]
    figure, panels = make_panels(
        1, len(config.data), 1.5 + 0.24 * len(names), sharey=True, sharex=True
    )
    for panel, data in zip(panels[0], config.data, strict=True):
        for place, method in enumerate(names):
            mine = [r for r in rows if (r["data"], r["method"]) == (data, method) and r["bytes"]]
            sent = [row["bytes"] / 1e3 for row in mine]
            if sent:
                panel.plot([min(sent), max(sent)], [place, place], color="0.8", lw=2, zorder=1)
            for row, kilobytes in zip(mine, sent, strict=True):
                marker, colour = LOOKS[row["by"]]
                fill = colour if row["converged"] else "white"
                panel.plot(kilobytes, place, marker, color=colour, mfc=fill, ms=6)
        panel.set_xscale("log")
        panel.xaxis.set_major_formatter(lambda x, _: format_bytes(1e3 * x).replace(".00", ""))
        panel.set_title(data, fontsize=FONT, loc="left")
    panels[0][0].set_yticks(range(len(names)), names)
    panels[0][0].set_ylim(len(names) - 0.4, -0.6)
    figure.supxlabel(
        f"sent by a worker until the objective is within {config.accuracy:g} of the minimum",
        fontsize=FONT,
    )
    handles = [
        Line2D([], [], marker=m, color=c, ls="", label=f"by {by}") for by, (m, c) in LOOKS.items()
    ]
    if not all(row["converged"] for row in rows):
        handles.append(Line2D([], [], marker="o", color="0.4", mfc="white", ls="", label="stopped"))
    figure.legend(
        handles=handles, fontsize=FONT - 1, loc="outside upper center", ncols=4, frameon=False
    )
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
