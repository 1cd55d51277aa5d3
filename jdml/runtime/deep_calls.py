"""Keeps CPython from allocating memory for each call in a deep stack, such as that of a trace.

CPython stores its frames in chunks of 16 kB, and unmaps a chunk as soon as it is empty. A loop that
happens to run at the end of a chunk therefore makes two system calls for each function call.
"""

from collections.abc import Callable
from typing import Any

_NUM_SLOTS = 2**15
"""Chunks grow in powers of two, so a frame of 256 kB leaves as much room for further frames."""


def with_stack_room[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Enlarges the frame of a function in place, so that all of its callees share one chunk."""
    code = function.__code__
    function.__code__ = code.replace(co_stacksize=code.co_stacksize + _NUM_SLOTS)
    return function
