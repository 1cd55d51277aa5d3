"""Reads from an equation's traceback which part of ``jax.lax.associative_scan`` has created it.

That function has no primitive. Its local function ``_scan`` calls itself on half of the elements,
the user's function through ``combine``, and ``_interleave`` for its results.
"""

import inspect
from typing import Literal, NamedTuple

import jax
from jax.extend.core import JaxprEqn

_CODE = inspect.unwrap(jax.lax.associative_scan).__code__


class ScanOrigin(NamedTuple):
    """The place in ``associative_scan`` that has created an equation.

    Attributes:
      depth: The depth of the recursion: 1 for the whole arrays, and 0 for their reversal.
      part: The user's function, the interleaving of the results, or the slices between them.
    """

    depth: int
    part: Literal["combine", "interleave", "slices"]


def has_scan_frame(equation: JaxprEqn) -> bool:
    """Checks whether the equation's traceback passes through ``associative_scan``."""
    traceback = equation.source_info.traceback
    return traceback is not None and id(_CODE) in map(id, traceback.raw_frames()[0])


def find_scan_origin(equation: JaxprEqn) -> ScanOrigin | None:
    """Returns the equation's place in the outermost ``associative_scan`` of its traceback."""
    traceback = equation.source_info.traceback
    if traceback is None or not has_scan_frame(equation):
        return None
    depth = 0
    for code in reversed(traceback.raw_frames()[0]):
        if code.co_filename != _CODE.co_filename:
            continue
        if code.co_qualname == "associative_scan.<locals>.combine":
            return ScanOrigin(depth, "combine")
        if code.co_qualname == "_interleave":
            return ScanOrigin(depth, "interleave")
        if code.co_qualname == "associative_scan.<locals>._scan":
            depth += 1
    return ScanOrigin(depth, "slices")
