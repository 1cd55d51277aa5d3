"""Keeps Python's garbage collector from slowing down imports, tracing and short steps."""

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


@contextlib.contextmanager
def collecting_only_new() -> Iterator[None]:
    """For a long loop: full collections skip the objects of all earlier imports and traces.

    One visit to those takes as long as twenty short steps, and all processes wait for it.
    """
    if gc.get_freeze_count():  # an outer block, or the program itself, will unfreeze them
        yield
        return
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
