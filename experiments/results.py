"""Prints and writes the results of an experiment; used by several experiments."""

import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console, RenderableType

from jdml.runtime.storage import replacing

WIDTH = 120
"""Columns of ``summary.txt``, and of output that does not go to a terminal."""


def make_console() -> Console:
    """A console that prints text as it is."""
    return Console(width=None if sys.stdout.isatty() else WIDTH, highlight=False, markup=False)


def show(console: Console, *tables: RenderableType) -> None:
    """Prints each table after an empty line."""
    for table in tables:
        console.print()
        console.print(table)


def write_rows(rows: Iterable[Mapping[str, Any]], path: Path) -> None:
    """Writes one line of JSON for each row."""
    with replacing(path) as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)


def write_results(
    out: Path,
    tables: Sequence[RenderableType],
    files: Mapping[str, Callable[[Path], object]],
    console: Console,
) -> None:
    """Writes ``summary.txt`` and the other files of an experiment, and names them.

    Args:
      out: Their folder, which is made if it is missing.
      tables: The summary.
      files: For each file's name, the function that writes it to a path.
      console: Where the names are printed.
    """
    out.mkdir(parents=True, exist_ok=True)
    with replacing(out / "summary.txt") as file:
        show(Console(file=file, width=WIDTH, markup=False), *tables)
    for name, write in files.items():
        write(out / name)
    console.print(f"\nWrote to {out}: {', '.join(['summary.txt', *files])}", soft_wrap=True)
