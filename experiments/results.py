"""Prints and writes the results of an experiment; used by several experiments."""

import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
from rich.console import Console, RenderableType

from jdml.runtime.storage import replacing, scheme_of

WIDTH = 120
"""Columns of ``summary.txt``, and of output that does not go to a terminal."""


def make_console(*, soft_wrap: bool = False) -> Console:
    """A console that prints text as it is, and only in process 0."""
    width = None if sys.stdout.isatty() else WIDTH
    # A single process does not ask for its index, which would open the devices.
    quiet = jax.distributed.is_initialized() and jax.process_index() != 0
    return Console(width=width, highlight=False, markup=False, soft_wrap=soft_wrap, quiet=quiet)


def show(console: Console, *tables: RenderableType) -> None:
    """Prints each table after an empty line."""
    for table in tables:
        console.print()
        console.print(table)


def make_folder(folder: Path) -> None:
    """Creates a folder on a disk; a bucket needs none."""
    if not scheme_of(folder):
        folder.mkdir(parents=True, exist_ok=True)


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
    """Writes ``summary.txt`` and the other files of an experiment in process 0, and names them.

    Args:
      out: Their folder, which is made if it is missing.
      tables: The summary.
      files: For each file's name, the function that writes it to a path.
      console: Where the names are printed.
    """
    if jax.process_index() != 0:
        return
    make_folder(out)
    with replacing(out / "summary.txt") as file:
        show(Console(file=file, width=WIDTH, markup=False), *tables)
    for name, write in files.items():
        write(out / name)
    console.print(f"\nWrote to {out}: {', '.join(['summary.txt', *files])}", soft_wrap=True)
