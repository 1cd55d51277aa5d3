"""The table and the picture of the asynchronous ADMM experiment."""

from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from experiments.async_admm.config import Config
from experiments.tables import make_table, spread, spread_of
from jdml.runtime.pictures import (
    FONT,
    GREY,
    Named,
    colour_of,
    make_panels,
    name_lines,
    write_figure,
)

Rows = list[dict[str, Any]]


def of(rows: Rows, **wanted: Any) -> Rows:
    """The rows with these values."""
    return [r for r in rows if all(r[k] == v for k, v in wanted.items())]


def named(config: Config, barrier: tuple[int, int]) -> str:
    """``S = 8, τ = 2``, or "synchronous"."""
    reports, age = barrier
    note = " (synchronous)" if reports == config.workers or age == 1 else ""
    return f"S = {reports}, τ = {age}{note}"


def agrees(config: Config, rows: Rows) -> dict[str, Any] | None:
    """The first round from which on the objective equals the central solver's."""
    apart = [i for i, r in enumerate(rows) if not abs(r["gap"]) <= config.target]
    first = max(apart, default=-1) + 1
    return rows[first] if first < len(rows) else None


def to_target(config: Config, rows: Rows, clock: str, barrier: tuple[int, int], column: str) -> Any:
    """Rounds or virtual seconds to the target, ``[seed]``; NaN if it was not reached."""
    found = [
        agrees(config, of(rows, clock=clock, reports=barrier[0], age=barrier[1], seed=s))
        for s in config.seeds
    ]
    return np.array([np.nan if row is None else row[column] for row in found], float)


def table_of(config: Config, clock: str, rows: Rows) -> Table:
    """One line for each barrier."""
    first = "S = {}, τ = {}".format(*config.barriers[0])
    table = make_table(
        f"Workers' times: {clock}. Time to a relative error of {config.target:g}, "
        f"{spread_of(len(config.seeds))}",
        ["barrier"],
        [
            "rho",
            "rounds",
            "virtual seconds\nper round",
            "virtual\nseconds",
            f"time relative to\n{first}",
        ],
        "A round waits for S workers, and for any whose last report is τ rounds old. "
        f"–: not within {config.virtual_seconds:g} virtual seconds.",
    )
    base = to_target(config, rows, clock, config.barriers[0], "virtual_seconds")
    for barrier in config.barriers:
        last = [
            of(rows, clock=clock, reports=barrier[0], age=barrier[1], seed=s)[-1]
            for s in config.seeds
        ]
        rounds, time = (
            to_target(config, rows, clock, barrier, c) for c in ("round", "virtual_seconds")
        )
        table.add_row(
            named(config, barrier),
            f"{last[0]['rho']:g}",
            spread(rounds, 0),
            spread(np.array([r["virtual_seconds"] / r["round"] for r in last]), 2),
            spread(time, 1),
            spread(time / base, 2),
        )
    return table


def plot(config: Config, rows: Rows, path: Path) -> None:
    """The first seed's objective against virtual time, until one barrier has reached the target."""
    figure, panels = make_panels(len(config.clocks), 1, 2.5)
    for clock, panel in zip(config.clocks, panels[:, 0], strict=True):
        runs = [
            of(rows, clock=clock, reports=reports, age=age, seed=config.seeds[0])
            for reports, age in config.barriers
        ]
        end = min((agrees(config, run) or run[-1])["virtual_seconds"] for run in runs)
        lines = []
        for number, (barrier, run) in enumerate(zip(config.barriers, runs, strict=True)):
            times = [r["virtual_seconds"] for r in run]
            gaps = np.maximum(np.abs([r["gap"] for r in run]), config.target / 10)
            panel.plot(times, gaps, color=colour_of(number), lw=1.8)
            name = named(config, barrier).replace(" (", "\n(")
            lines.append(Named(name, colour_of(number), float(np.interp(end, times, gaps))))
        panel.axhline(config.target, color=GREY, lw=1, ls=":")
        panel.set(yscale="log", xlim=(0, end), ylim=(config.target / 3, 10))
        panel.set_title(clock, fontsize=FONT, loc="left")
        name_lines(panel, lines, FONT)
    panels[-1, 0].set_xlabel("virtual seconds")
    figure.supylabel("objective: relative difference from the minimum", fontsize=FONT)
    write_figure(figure, path, dpi=120)
