"""The table and the picture of the voting experiment."""

from pathlib import Path
from typing import Any

from rich.table import Table

from experiments.tables import make_table
from experiments.voting.config import Config
from jdml.runtime.pictures import FONT, Named, colour_of, make_panels, name_lines, write_figure

Row = dict[str, Any]
COLOR_NUMBERS = {
    "vote": 0,
    "mean": 1,
    "clipped mean": 2,
    "median": 3,
    "mean of outputs": 1,
    "mean of probabilities": 2,
}


def last_errors(config: Config, rows: list[Row]) -> dict[tuple[str, str], dict[int, float]]:
    """``(part, by) -> number of faulty workers -> test error at the end``."""
    found: dict[tuple[str, str], dict[int, float]] = {}
    for row in rows:
        if row.get("step", config.steps) == config.steps:
            found.setdefault((row["part"], row["by"]), {})[row["faulty"]] = row["error"]
    return found


def table_of(config: Config, rows: list[Row]) -> Table:
    """Test error against the number of faulty workers."""
    last = last_errors(config, rows)
    rates = {row["by"]: row["learning_rate"] for row in rows if row["part"] == "gradients"}
    headings = []
    for part, by in last:
        if part == "gradients":
            headings.append(f"gradients:\n{by},\nrate {rates[by]:g}")
        else:
            headings.append("predictions:\n" + by.replace(" of ", " of\n"))
    table = make_table(
        f"Test error in % after {config.steps} steps",
        ["faulty\nworkers"],
        headings,
        "Gradients are combined in each step; predictions are those of models trained without "
        "any exchange. An empty cell was not run.",
    )
    for faulty in sorted({row["faulty"] for row in rows}):
        cells = []
        for errors in last.values():
            cells.append(f"{100 * errors[faulty]:.0f}" if faulty in errors else "")
        table.add_row(str(faulty), *cells)
    return table


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """Error against steps with the fewest faulty workers, and final error against their number."""
    from matplotlib.ticker import MaxNLocator

    figure, panels = make_panels(3, 1, 2.5)
    by_step, of_gradients, of_answers = panels[:, 0]
    colours = {name: colour_of(number) for name, number in COLOR_NUMBERS.items()}
    last = last_errors(config, rows)
    shown = min((number for number in config.faulty if number), default=0)
    lines = []
    for by in (by for part, by in last if part == "gradients"):
        mine = [r for r in rows if (r["part"], r["by"], r["faulty"]) == ("gradients", by, shown)]
        curve = [100 * r["error"] for r in mine]
        by_step.plot([r["step"] for r in mine], curve, color=colours[by], lw=1.8)
        lines.append(Named(by, colours[by], curve[-1]))
    by_step.set_title(f"gradients, {shown} of {config.workers} faulty", fontsize=FONT, loc="left")
    by_step.set_xlabel("steps", fontsize=FONT - 1)
    name_lines(by_step, lines)
    for panel, part in ((of_gradients, "gradients"), (of_answers, "answers")):
        lines = []
        for (of_part, by), errors in last.items():
            if of_part == part:
                values = [100 * error for error in errors.values()]
                panel.plot(list(errors), values, "o-", color=colours[by], lw=1.8, ms=4)
                lines.append(Named(by, colours[by], values[-1]))
        panel.set_xlabel(f"faulty workers, of {config.workers}", fontsize=FONT - 1)
        panel.xaxis.set_major_locator(MaxNLocator(integer=True))
        name_lines(panel, lines)
    of_gradients.set_title(f"gradients, after {config.steps} steps", fontsize=FONT, loc="left")
    of_answers.set_title("predictions of models trained alone", fontsize=FONT, loc="left")
    figure.supylabel("test error, %", fontsize=FONT)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
