"""Reads from an equation's traceback which part of ``jax.lax.associative_scan`` has created it.

That function has no primitive. It calls a local function ``_scan`` recursively, and that calls the
user's function through ``combine``.
"""

import inspect
from typing import NamedTuple

import jax
from jax.extend.core import JaxprEqn

_CODE = inspect.unwrap(jax.lax.associative_scan).__code__


class ScanFrame(NamedTuple):
    """A frame of a traceback: the function's name, and the offset of its current instruction."""

    name: str
    offset: int


def has_scan_frame(equation: JaxprEqn) -> bool:
    """Checks whether the equation's traceback passes through ``associative_scan``."""
    traceback = equation.source_info.traceback
    return traceback is not None and id(_CODE) in map(id, traceback.raw_frames()[0])
