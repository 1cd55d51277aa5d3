"""The style of the tables, and their cells for several runs; used by several experiments."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike
from rich import box
from rich.table import Table


def make_table(title: str, names: Sequence[str], figures: Sequence[str], notes: str = "") -> Table:
    """An empty table.

    Args:
      title: Printed above it.
      names: Headings of the first columns, which contain text.
      figures: Headings of the others, which are aligned to the right.
      notes: Printed below it; a note on what a dash means gets its own line.
    """
    table = Table(
        title=title,
        caption=notes.replace(" –: ", "\n–: ") or None,
        title_justify="left",
        caption_justify="left",
        box=box.SIMPLE_HEAD,
        show_edge=False,
        pad_edge=False,
        collapse_padding=True,
        min_width=min(max(len(title), len(notes)), 72),  # both wrap at the table's width
    )
    for heading in names:
        table.add_column(heading, overflow="fold")
    for heading in figures:
        table.add_column(heading, justify="right", overflow="fold")
    return table


def spread(values: ArrayLike, digits: int) -> str:
    """Mean ± standard deviation of several runs, or the value of one; a dash if any has none."""
    values = np.asarray(values, float)
    if not np.isfinite(values).all():
        return "–"
    mean = f"{values.mean():.{digits}f}"
    return f"{mean} ± {values.std():.{digits}f}" if values.size > 1 else mean


def spread_of(num_runs: int) -> str:
    """Says what :func:`spread` gives for this number of runs."""
    return "one run" if num_runs == 1 else f"mean ± standard deviation of {num_runs} runs"
