"""Attributes a deprecation warning to the line of user code that caused it."""

import dis
import sys
import warnings
from types import FrameType

# Modules whose frames lie between the user's and ours in an import, a class statement, or a call
# of ``dataclasses.replace``.
_BETWEEN = (
    "jdml._deprecation",
    "jdml._on_demand",
    "importlib._bootstrap",
    "_frozen_importlib",
    "abc",
    "dataclasses",
)


def caller() -> FrameType:
    """Returns the innermost stack frame outside the deprecation and import machinery."""
    frame = sys._getframe()
    while frame.f_back and _is_between(frame):
        frame = frame.f_back
    return frame


def instruction(frame: FrameType) -> str:
    """The name of the bytecode instruction that a frame is executing."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]


def warn(old: str, advice: str, frame: FrameType) -> None:
    """Warns at the current line of ``frame``."""
    level, inner = 1, sys._getframe()
    while inner is not frame and inner.f_back:
        inner = inner.f_back
        level += "importlib._bootstrap" not in inner.f_code.co_filename  # as ``warnings`` counts
    warnings.warn(f"{old} is deprecated; {advice}.", DeprecationWarning, stacklevel=level)


def _is_between(frame: FrameType) -> bool:
    module = frame.f_globals.get("__name__", "")
    return any(f"{module}.".startswith(f"{name}.") for name in _BETWEEN)
