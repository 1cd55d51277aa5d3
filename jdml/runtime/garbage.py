"""Keeps Python's garbage collector from slowing down imports and tracing."""

import contextlib
import gc
from collections.abc import Iterator

_NEW_OBJECTS = 200_000
"""A collection follows after so many new objects; Python's default is 700 to 2,000."""


@contextlib.contextmanager
def collecting_rarely() -> Iterator[None]:
    """For a block that makes many lasting objects, which every full collection would visit."""
    before = gc.get_threshold()
    # 0 switches the collector off, and an outer block or another thread restores its own value.
    if not 0 < before[0] < _NEW_OBJECTS:
        yield
        return
    gc.set_threshold(_NEW_OBJECTS, *before[1:])
    try:
        yield
    finally:
        gc.set_threshold(*before)
