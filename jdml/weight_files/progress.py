"""A progress bar for loading and saving, which take minutes for a large model."""

from collections.abc import Collection, Iterable

import jax
from rich.console import Console
from rich.progress import track


def with_progress_bar[T](items: Collection[T], description: str) -> Iterable[T]:
    """Wraps ``items`` in a progress bar, which only process 0 shows, and only on a terminal."""
    console = Console(stderr=True)
    if not console.is_terminal or jax.process_index() != 0:
        return items
    return track(items, description, console=console, transient=True)
