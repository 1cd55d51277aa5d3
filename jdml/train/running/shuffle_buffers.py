"""Finds the shuffle buffers of Hugging Face's streams, whose examples a saved state leaves out.

``datasets`` has no way to save them. The state says how far the buffer has been filled, so a
resumed stream continues behind the examples that were waiting in it.
"""

from typing import Any

from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import DataWarning


def find_shuffle_buffer_size(source: Any) -> int:
    """Returns the ``buffer_size`` of the largest shuffle in a source, or 0 if it loses nothing."""
    largest = 0
    pending, seen = [source], {id(source)}
    while pending:
        part = pending.pop()
        # A buffer of one example is empty after each yield.
        if type(part).__name__ == "BufferShuffledExamplesIterable" and part.buffer_size > 1:
            largest = max(largest, part.buffer_size)
        for inner in _list_stateful_attributes(part):
            if id(inner) not in seen:
                seen.add(id(inner))
                pending.append(inner)
    return largest


def _list_stateful_attributes(part: Any) -> list[Any]:
    """Returns the sources that a loader, a stream or a wrapper of the user's reads from."""

    def is_stateful(value: Any) -> bool:
        return hasattr(type(value), "load_state_dict")

    found: list[Any] = []
    for value in getattr(part, "__dict__", {}).values():
        # A list may be the data itself, so only its first element decides.
        if isinstance(value, list | tuple) and value and is_stateful(value[0]):
            found += value
        elif is_stateful(value):
            found.append(value)
    return found


def warn_of_lost_buffer(name: str, buffer_size: int, epoch: int) -> None:
    """Warns that a source of this class resumes in the middle of an epoch, counted from 0."""
    warn(
        f"The {name} cannot resume exactly, because `datasets` does not save its shuffle buffer "
        f"(buffer_size={buffer_size}). Epoch {epoch + 1} may skip the examples that were in it. "
        "To resume exactly, shuffle before streaming, as in dataset.shuffle(seed=0)"
        ".to_iterable_dataset(), or use Grain. A smaller buffer_size loses fewer examples.",
        DataWarning,
    )
